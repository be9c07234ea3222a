"""A real Prometheus with the shipped alert rules.

Each rule's `for` is shortened to 1 s. With REAL_DELAYS=1 the rules are unchanged, and pytest needs `--timeout=0`.
"""

from __future__ import annotations

import json
import os
import re
import time
from typing import Any, Callable
from urllib.parse import urlencode

from deployment import REPOSITORY, Deployment, eventually, program, request
from times import WAIT_SECONDS

MONITORING = REPOSITORY / "packaging/monitoring"
RULES = (MONITORING / "alerts.yml").read_text()
HAS_REAL_DELAYS = "REAL_DELAYS" in os.environ
# A scrape times out after one interval, and takes 2 s while any server does not respond.
LONG_INTERVAL_S = 4


class Prometheus:
    """Scrapes the admin ports of a deployment.

    An alert is written as its name, optionally followed by its server, process or reason: `StarDiskSlow c`.
    """

    def __init__(self, star: Deployment, interval_s: int = 1, rules: str = RULES) -> None:
        self.addr = star.reserve()
        self.names = {addr: name for name, addr in star.admin.items()}
        self.were_silent: set[str] = set()
        rules = rules if HAS_REAL_DELAYS else re.sub(r"for: \w+", "for: 1s", rules)
        # One scrape that times out would restart a delay.
        interval_s = LONG_INTERVAL_S if HAS_REAL_DELAYS else interval_s
        config = {
            "global": {"scrape_interval": f"{interval_s}s", "evaluation_interval": "500ms"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [{"job_name": "star", "static_configs": [{"targets": list(self.names)}]}],
        }
        (star.directory / "alerts.yml").write_text(rules)
        (star.directory / "prometheus.yml").write_text(json.dumps(config))
        flags = ("--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={self.addr}")
        star.spawn(program("prometheus"), *flags, "--log.level=warn")

    def get(self, path: str) -> Any:  # noqa: ANN401
        return json.loads(request(self.addr, f"/api/v1/{path}")[1])["data"]

    def query(self, expression: str) -> list[Any]:
        return list(self.get(f"query?{urlencode({'query': expression})}")["result"])

    def rules(self) -> list[Any]:
        return list(self.get("rules")["groups"][0]["rules"])

    def alerts(self, *states: str) -> set[str]:
        return {self.describe(alert["labels"]) for alert in self.get("alerts")["alerts"] if alert["state"] in states}

    def matching(self, alerts: tuple[str, ...], *states: str) -> set[str]:
        found = self.alerts(*states)
        return set(alerts) & (found | {alert.split()[0] for alert in found})

    def describe(self, labels: dict[str, str]) -> str:
        subject = labels.get("server") or labels.get("reason") or self.names.get(labels.get("instance", ""), "")
        return f"{labels['alertname']} {subject}".strip()

    def await_healthy(self) -> None:
        """Waits until Prometheus has scraped every process, and every server has reported that all is well."""
        eventually(lambda: request(self.addr, "/-/ready")[0], 200)
        eventually(lambda: len(self.query("up == 1")), len(self.names))
        eventually(lambda: bool(self.query('min(star_cluster_health{level="ok"}) == 1')))

    def await_evaluation(self) -> None:
        evaluated = self.rules()[-1]["lastEvaluation"]
        eventually(lambda: self.rules()[-1]["lastEvaluation"] != evaluated)

    def await_silent(self, *alerts: str) -> None:
        """Waits until none of these alerts is pending or firing."""
        self.await_evaluation()
        eventually(lambda: self.matching(alerts, "pending", "firing"), set())
        self.were_silent.update(alerts)

    def await_firing(self, *alerts: str, repeat: Callable[[], object] = lambda: None) -> None:
        """Waits until all these alerts fire, and calls `repeat` meanwhile."""
        assert self.were_silent >= set(alerts), "call await_silent before the fault"
        names = {alert.split()[0] for alert in alerts}
        delay_s = max(rule["duration"] for rule in self.rules() if rule["name"] in names)

        def missing() -> set[str]:
            repeat()
            return set(alerts) - self.matching(alerts, "firing")

        started = time.monotonic()
        eventually(missing, set(), WAIT_SECONDS + delay_s)
        print(f"{', '.join(alerts)} fired after {time.monotonic() - started:.0f} s", flush=True)
