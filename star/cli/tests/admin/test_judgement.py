"""`star status --check`, the console and the metrics give the same judgement."""

from __future__ import annotations

import json
from typing import Any

import pytest
from deployment import Deployment, eventually, metric, request

EXIT_CODES = {"ok": 0, "degraded": 5, "unavailable": 1}


def await_agreement(star: Deployment, level: str, problems: list[str], advice: list[str]) -> None:
    """Waits until all three report this level, and the first two these kinds of problems and of advice."""

    def outline(health: dict[str, Any]) -> object:
        return health["level"], *([one["kind"] for one in health.get(part, [])] for part in ("problems", "advice"))

    def observe() -> object:
        status = star.attempt("status", "--check", "--json")
        console = json.loads(request(star.admin["a"], "/api/overview", headers={"X-Star-Console": "1"})[1])
        gauge = metric(star.admin["a"], "star_cluster_health", level=level)
        return status.returncode, outline(json.loads(status.stdout)["health"]), outline(console["health"]), gauge

    expected = (level, problems, advice)
    eventually(observe, (EXIT_CODES[level], expected, expected, 1))


@pytest.mark.parametrize(
    ("limit", "value_bytes", "cause"),
    [
        ('capacity_bytes = "2 MiB"', 900, b"the memory of a is full"),
        ("entries_max = 1000", 1, b"the store of a has no entries left"),
    ],
    ids=["memory", "entries"],
)
def test_a_full_store_is_reported_until_objects_are_deleted(
    star: Deployment, limit: str, value_bytes: int, cause: bytes
) -> None:
    # The key index does not support keys of that size, so no key moves to disk.
    sizes = '[limits]\nvalue_bytes_max = "64 KiB"\nkey_bytes_max = "64 KiB"'
    star.configure("a", f"[control]\nbootstrap_wait_ms = 0\n{sizes}\n[store]\n{limit}")
    star.start("a")
    star.await_ready("a")
    await_agreement(star, "ok", [], [])

    entries = [{"key": f"key-{number}", "value": "v" * value_bytes} for number in range(3000)]
    for start in range(0, len(entries), 50):
        response = star.ask("a", {"type": "SET", "entries": entries[start : start + 50]})
    assert b"NO_SPACE" in response
    await_agreement(star, "degraded", ["store_full"], [])
    assert star.run("status").startswith(b"Degraded: " + cause)
    assert metric(star.admin["a"], "star_cluster_server_full", server="a") == 1

    star.run("delete", "--prefix", "key-")
    await_agreement(star, "ok", [], [])


def test_advice_leaves_the_cluster_well(star: Deployment) -> None:
    star.configure("a", "replicas = 3\nstars = 2\n[control]\nbootstrap_wait_ms = 0")
    star.start("a")
    star.await_ready("a")
    await_agreement(star, "ok", [], ["few_servers"])

    star.run("server", "maintenance", "a", "--for=5min")
    await_agreement(star, "ok", [], ["maintenance", "few_servers"])
    first, second, *_ = star.run("status", "--check").decode().splitlines()
    assert first.startswith("All is well")
    assert second.startswith("Advice: a is in maintenance until")
    assert metric(star.admin["a"], "star_cluster_server_maintenance", server="a") == 1

    star.run("server", "maintenance", "a", "--end")
    await_agreement(star, "ok", [], ["few_servers"])
