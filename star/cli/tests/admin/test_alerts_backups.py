"""The nightly backup's script, and its age in the status, the console, the metrics and the alerts."""

from __future__ import annotations

import json
import subprocess
import time
from pathlib import Path
from typing import Any

from deployment import REPOSITORY, STAR, Deployment, eventually, metric, program, request
from prometheus import MONITORING, RULES, Prometheus

METRIC = "star_last_backup_timestamp_seconds"
RECORD = "\U0010ffffs7Jd2QpWx9UeA4nVk5ChTw#backup/last"


def nightly(star: Deployment, **variables: str) -> int:
    command = [str(REPOSITORY / "packaging/nightly-backup.sh"), STAR]
    return subprocess.run(command, cwd=star.directory, env={**star.environment, **variables}).returncode


def backups(star: Deployment, *flags: str) -> Any:  # noqa: ANN401
    return json.loads(star.run("status", "--check", "--json", *flags))["backups"]


def test_the_age_of_the_last_backup_of_the_site_is_shown_and_alerts(star: Deployment, closed_server: str) -> None:
    repository = str(star.directory / "offsite")
    star.environment.update(STAR_REPO=repository, STAR_REPO_PASSPHRASE="passphrase")
    star.run("repo", "init")
    prometheus = Prometheus(star, rules=RULES.replace("offset 26h", "offset 1s"))
    prometheus.await_healthy()
    star.run("backup", "file.bak")
    star.run("backup", "--prefix=shop/")
    assert b"last backup: none" in star.run("status", "--check")

    before = time.time()
    assert nightly(star) == 0
    found = backups(star)
    assert (found["last"]["repository"], [other["prefix"] for other in found["others"]]) == (repository, ["shop/"])
    assert before <= found["last"]["started_ms"] / 1000 <= time.time()
    eventually(lambda: metric(closed_server, METRIC), found["last"]["started_ms"] // 1000)
    prometheus.await_silent("StarBackupMissing", "StarBackupOld")

    overview = ""

    def knows_the_backup() -> bool:
        """The console omits it after a read that was too slow."""
        nonlocal overview
        overview = request(closed_server, "/api/overview", headers={"X-Star-Console": "1"})[1]
        return json.loads(overview)["backup"] is not None

    eventually(knows_the_backup)
    assert " ago " in json.loads(overview)["backup"]
    assert not any(word in overview + request(closed_server, "/metrics")[1] for word in ("offsite", "shop/"))
    assert backups(star, "--key-file=shop.key") is None
    assert metric(closed_server, "star_refusals_total") == 0

    # The backup of the prefix stays recent.
    record = json.loads(star.run("get", RECORD))
    record["entries"][0]["started_ms"] -= 27 * 3600 * 1000
    star.run("set", RECORD, json.dumps(record))
    assert b"last backup: 27 hours ago" in star.run("status", "--check")
    prometheus.await_firing("StarBackupOld")
    del record["entries"][0]
    star.run("set", RECORD, json.dumps(record))
    prometheus.await_firing("StarBackupMissing")


def test_a_failed_backup_is_followed_by_the_prune_unless_that_is_off(star: Deployment, closed_server: str) -> None:
    star.environment.update(STAR_REPO=str(star.directory / "repository"), STAR_REPO_PASSPHRASE="passphrase")
    star.run("repo", "init")
    star.run("backup")
    assert nightly(star, BACKUP_KEEP="") == 0

    def runs() -> list[str]:
        return sorted({path.name.split("-")[0] for path in (star.directory / "repository/runs").iterdir()})

    assert runs() == ["1", "2"]
    assert nightly(star, BACKUP_KEEP="--keep-last 1", TMPDIR=str(star.directory / "missing")) == 1
    assert runs()[0] == backups(star)["last"]["run"].split("-")[0] == "2"
    assert metric(closed_server, METRIC) > 0


def test_the_backup_alerts_wait_for_26_hours(tmp_path: Path) -> None:
    """Each cluster has a sample every minute for 27 hours. Time begins in 1970."""
    series = {"old": "60+0x1620", "none": "0+0x1620", "cache": "0+0x1620", "good": "0+0x1440 86400+0x180"}
    inputs = [{"series": f'{METRIC}{{cluster="{name}"}}', "values": values} for name, values in series.items()]
    for name in ("old", "none", "good"):
        inputs.append({"series": f'star_journal_size_bytes{{cluster="{name}"}}', "values": "1+0x1620"})
    query = 'count by (alertname, cluster) (ALERTS{alertname=~"StarBackup.*", alertstate="firing"})'
    firing = [
        {"labels": '{alertname="StarBackupOld", cluster="old"}', "value": 1},
        {"labels": '{alertname="StarBackupMissing", cluster="none"}', "value": 1},
    ]
    checks = [{"expr": query, "eval_time": at, "exp_samples": seen} for at, seen in (("26h", []), ("27h", firing))]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    file = tmp_path / "test.yml"
    rules = [str(MONITORING / "alerts.yml")]
    file.write_text(json.dumps({"rule_files": rules, "evaluation_interval": "10m", "tests": [test]}))
    subprocess.run([program("promtool"), "test", "rules", file], check=True)
