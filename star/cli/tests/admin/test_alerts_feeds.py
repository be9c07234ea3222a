"""Feeds in the status, the console, the metrics and the alerts."""

from __future__ import annotations

import json
from typing import Any

from deployment import Deployment, eventually, metric, request
from prometheus import Prometheus


def status(star: Deployment, *flags: str) -> Any:  # noqa: ANN401
    return json.loads(star.run("status", "--check", "--json", *flags))


def advice(star: Deployment) -> set[str]:
    return {one["kind"] for one in status(star)["health"].get("advice", []) if one["kind"].startswith("feed")}


def test_a_feed_without_a_consumer_is_shown_and_alerts(star: Deployment, closed_server: str) -> None:
    prometheus = Prometheus(star)
    prometheus.await_healthy()
    assert "feeds" not in status(star) and b"feed" not in star.run("status")
    assert "star_feed" not in request(closed_server, "/metrics")[1]

    star.run("feed", "create", "orders", "shop/")
    assert b"feed orders: no pending changes" in star.run("status")
    for key in ("shop/1", "shop/2"):
        star.run("set", key, "value")
    assert b"feed orders: 2 pending changes, lag " in star.run("status")
    eventually(lambda: metric(closed_server, "star_feed_pending_changes", feed="orders"), 2)
    prometheus.await_silent("StarFeedBehind", "StarFeedGap")
    assert advice(star) == set()
    assert "feeds" not in status(star, "--key-file=shop.key")
    assert metric(closed_server, "star_refusals_total") == 0

    # A change takes 38 bytes. So each of the 8 shards has space for exactly two.
    star.run("feed", "create", "orders", "shop/", f"--max-size={8 * 2 * 38}B")
    prometheus.await_firing("StarFeedBehind")
    assert advice(star) == {"feed_lag"}

    star.run("feed", "create", "orders", "shop/", "--max-age=1s")
    prometheus.await_firing("StarFeedGap")
    eventually(lambda: advice(star), {"feed_gap"})
    assert b"Advice: 1 feed has dropped changes" in star.run("status", "--check")

    def overview() -> str:
        return request(closed_server, "/api/overview", headers={"X-Star-Console": "1"})[1]

    eventually(lambda: "feed_gap" in overview())
    assert "orders" not in overview()
