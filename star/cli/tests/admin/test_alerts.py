"""The shipped alert rules and dashboard as a whole. The files test_alerts_*.py make each alert fire."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

from deployment import Deployment, eventually, program
from prometheus import MONITORING, RULES, Prometheus


def test_promtool_accepts_the_rules() -> None:
    subprocess.run([program("promtool"), "check", "rules", "--lint-fatal", MONITORING / "alerts.yml"], check=True)


def test_every_alert_has_a_test_that_makes_it_fire() -> None:
    tests = "".join(path.read_text() for path in Path(__file__).parent.glob("test_alerts_*.py"))
    arguments = "".join(re.findall(r"^ +prometheus\.await_firing\(([^)]*)", tests, re.MULTILINE))
    assert set(re.findall(r'"(Star\w+)', arguments)) == set(re.findall(r"- alert: (\w+)", RULES))


def test_a_healthy_cluster_fills_the_dashboard_and_has_no_alert(star: Deployment) -> None:
    star.configure("abc", lease_ms=10_000)
    prometheus = Prometheus(star)
    star.start("abc")
    star.await_ready("abc")
    prometheus.await_healthy()
    # These depend on the machine's disk.
    of_disks = {f"{name} {server}" for name in ("StarDiskNearlyFull", "StarDiskSlow") for server in "abc"}
    prometheus.await_evaluation()
    eventually(lambda: prometheus.alerts("pending", "firing") - of_disks, set())
    assert {rule["health"] for rule in prometheus.rules()} == {"ok"}

    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    queries = [query.replace("$cluster", "star").replace("$__rate_interval", "1m") for query in queries]
    # Prometheus rejects a query that is malformed.
    for query in queries:
        prometheus.query(query)
    required = [query for query in queries if not re.search("s3|errors|refusals|certificate|backup", query)]
    eventually(lambda: [query for query in required if not prometheus.query(query)], [])
