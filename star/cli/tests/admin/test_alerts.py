"""The shipped alert rules and dashboard, in a real Prometheus. With REAL_DELAYS=1 the rules keep their `for`."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from urllib.parse import urlencode

import pytest
from deployment import REPOSITORY, TIMEOUT_S, Deployment, eventually, program, request

MONITORING = REPOSITORY / "packaging/monitoring"
HAS_REAL_DELAYS = "REAL_DELAYS" in os.environ
WATCHED = (
    "StarServerUnreachable",
    "StarServerWithoutLease",
    "StarServerDown",
    "StarOneFailureFromOutage",
    "StarNotServed",
    "StarDiskNearlyFull",
    "StarAllTargetsDown",
)
UNSHARE = ("unshare", "--map-root-user", "--mount")


def start_prometheus(star: Deployment) -> str:
    rules, addr = (MONITORING / "alerts.yml").read_text(), star.reserve()
    (star.directory / "alerts.yml").write_text(rules if HAS_REAL_DELAYS else re.sub(r"for: \w+", "for: 1s", rules))
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yml"],
        "scrape_configs": [{"job_name": "star", "static_configs": [{"targets": list(star.admin.values())}]}],
    }
    (star.directory / "prometheus.yml").write_text(json.dumps(config))
    flags = ("--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={addr}")
    star.spawn(program("prometheus"), *flags)
    eventually(lambda: request(addr, "/api/v1/query?query=star_build_info")[1].count("instance"), len(star.admin))
    return addr


def test_promtool_accepts_the_rules() -> None:
    subprocess.run([program("promtool"), "check", "rules", "--lint-fatal", MONITORING / "alerts.yml"], check=True)


def test_alerts_fire_and_clear(star: Deployment) -> None:
    if subprocess.run([*UNSHARE, "true"]).returncode:
        pytest.skip("needs user namespaces")
    # Each journal gets a small file system, in a mount namespace that outlives the servers.
    mounts = "for name in a b c; do mkdir $name; mount -t tmpfs -o size=1g disk $name; done"
    holder = star.spawn(*UNSHARE, "sh", "-ec", f"{mounts}; echo mounted; exec sleep 3600")
    assert holder.stdout and holder.stdout.readline() == b"mounted\n"

    def start(names: str, *flags: str) -> None:
        enter = ("nsenter", f"--target={holder.pid}", "--user", "--mount", "--wd", "--preserve-credentials")
        for name in names:
            star.start(name, f"--set=journal.directory={star.directory / name}", *flags, wrapper=enter)

    def firing() -> set[str]:
        alerts = json.loads(request(prometheus, "/api/v1/alerts")[1])["data"]["alerts"]
        labels = [alert["labels"] for alert in alerts if alert["state"] == "firing"]
        return {f"{it['alertname']} {it.get('server', '')}".strip() for it in labels if it["alertname"] in WATCHED}

    def expect(*alerts: str) -> None:
        eventually(firing, set(alerts), TIMEOUT_S + 300 * HAS_REAL_DELAYS)

    star.configure("abc")
    start("abc")
    prometheus = start_prometheus(star)
    star.await_ready("abc")
    expect()
    star.kill("c")
    expect("StarServerDown c", "StarOneFailureFromOutage")
    star.kill("b")
    expect("StarServerDown b", "StarServerDown c", "StarNotServed", "StarServerWithoutLease a")
    start("b")
    # It reaches the others, but is not at the address that they know.
    start("c", "--listen", "127.0.0.2")
    eventually(lambda: "StarServerUnreachable c" in firing(), True, TIMEOUT_S + 300 * HAS_REAL_DELAYS)
    star.kill("c")
    start("c")
    star.await_ready("abc")
    expect()

    filler = Path(f"/proc/{holder.pid}/cwd/b/filler")
    with filler.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(filler).free - 100 * 2**20)
    eventually(lambda: "StarDiskNearlyFull b" in firing())
    filler.unlink()
    expect()

    rules = json.loads(request(prometheus, "/api/v1/rules")[1])["data"]["groups"][0]["rules"]
    assert {rule["health"] for rule in rules} == {"ok"}
    for panel in json.loads((MONITORING / "dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$cluster", "star").replace("$__rate_interval", "1m")
            result = json.loads(request(prometheus, f"/api/v1/query?{urlencode({'query': query})}")[1])["data"][
                "result"
            ]
            assert result or re.search("s3|errors|refusals|certificate", query), query
