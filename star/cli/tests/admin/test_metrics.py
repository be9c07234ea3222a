"""The values and the format of /metrics."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import boto3
import pytest
from deployment import REPOSITORY, Deployment, eventually, metric, metric_in, program, request


def checked_names(addr: str) -> set[str]:
    text = request(addr, "/metrics")[1]
    done = subprocess.run([program("promtool"), "check", "metrics"], input=text, text=True, capture_output=True)
    assert (done.returncode, done.stdout + done.stderr) == (0, "")
    samples = [line.rsplit(" ", 1)[0] for line in text.splitlines() if not line.startswith("#")]
    assert len(samples) == len(set(samples))
    return set(re.findall(r"^# TYPE (\w+)", text, re.MULTILINE))


def test_each_request_counts_once_on_any_thread(star: Deployment, open_server: str) -> None:
    def totals() -> list[float]:
        text = request(open_server, "/metrics")[1]
        names = ("requests_total", "request_duration_seconds_count", "received_bytes_total", "sent_bytes_total")
        return [metric_in(text, f"star_{name}", op=op) for op in ("set", "get") for name in names]

    before = totals()
    script = "".join(f"set k{number} 12345\n" for number in range(20)) + "get k1\n" * 50
    star.run("shell", "--transport", "tcp", stdin=script.encode())
    eventually(lambda: [new - old for new, old in zip(totals(), before)], [20, 20, 100, 0, 50, 50, 0, 250])
    star.run("get", "k" * 2000, "--transport", "tcp", code=1)
    assert metric(open_server, "star_request_errors_total", op="get", code="TOO_LARGE") == 1
    eventually(lambda: metric(open_server, "star_store_objects"), 20)

    def charted_reads() -> int:
        points = json.loads(request(open_server, "/api/overview", headers={"X-Star-Console": "1"})[1])["traffic"]
        assert len(points) == 120
        return int(round(sum(point["reads"] for point in points) * 5))

    eventually(lambda: charted_reads() - metric(open_server, "star_requests_total", op="get"), 0)


def test_write_threads_are_a_label_and_request_metrics_can_be_off(star: Deployment) -> None:
    star.configure("a", "[server]\nwriters = 2\n[admin]\nrequest_metrics = false")
    star.start("a")
    star.await_ready("a")
    eventually(lambda: [metric(star.admin["a"], "star_stars_served", writer=writer) for writer in "01"], [4, 4])
    assert "star_requests_total" not in checked_names(star.admin["a"])


def test_s3_is_counted_and_every_name_is_documented(star: Deployment, tmp_path: Path) -> None:
    addr = star.reserve()
    settings = [f"--set=admin.listen={addr}", f"--set=journal.data_directories=['{tmp_path}']"]
    ready = star.launch("s3", "--single", "--data=data", "--listen=127.0.0.1:0", *settings)
    s3 = boto3.Session(ready["access_key"], ready["secret_key"]).client("s3", endpoint_url=ready["endpoint"])
    star.run("s3", "quota", "star", "--bytes=1GiB", "--objects=10", "--config", ready["config"])
    star.run("feed", "create", "orders", "shop/", "--config", ready["config"])
    s3.put_object(Bucket="star", Key="k", Body=bytes(20_000_000))
    s3.get_object(Bucket="star", Key="k")["Body"].read()
    with pytest.raises(s3.exceptions.NoSuchKey):
        s3.get_object(Bucket="star", Key="missing")
    assert metric(addr, "star_s3_requests_total", op="GetObject") == 2
    assert metric(addr, "star_s3_request_errors_total", op="GetObject", code="NoSuchKey") == 1
    assert metric(addr, "star_s3_received_bytes_total") == metric(addr, "star_s3_sent_bytes_total") == 20_000_000

    eventually(lambda: "star_feed_gap" in request(addr, "/metrics")[1])
    # These need an error, several zones, or hours.
    names = checked_names(addr) | {"star_request_errors_total", "star_cluster_zone_may_fail", "star_scrub_age_seconds"}
    pattern = re.compile(r"\b((?:star|process)_\w+?)(?:_bucket)?\b")
    assert set(pattern.findall((REPOSITORY / "docs/reference/metrics.md").read_text())) == names
    for file in ("alerts.yml", "dashboard.json"):
        assert set(pattern.findall((REPOSITORY / "packaging/monitoring" / file).read_text())) <= names
