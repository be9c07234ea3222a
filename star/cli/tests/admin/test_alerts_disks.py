"""Alerts for a disk that is slow or damaged."""

from __future__ import annotations

import contextlib
import re
import subprocess
import tempfile
from pathlib import Path
from typing import Iterable

from deployment import REPOSITORY, Deployment, program
from prometheus import Prometheus

MIB = 2**20
SMALL_SERVER = """
[control]
bootstrap_wait_ms = 0
[limits]
value_bytes_max = "4 MiB"
[store]
capacity_bytes = "8 MiB"
"""


def journal_on_disk(star: Deployment) -> Path:
    """A journal on a memory file system, as /tmp may be, neither syncs nor takes evicted values."""
    return Path(star.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))


def damage(files: Iterable[Path], marker: bytes) -> None:
    """Changes the byte after each marker."""
    for path in files:
        with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
            for found in re.finditer(marker, file.read()):
                file.seek(found.end())
                file.write(b"!")


def test_a_slow_disk(star: Deployment) -> None:
    library = star.directory / "slow_sync.so"
    source = REPOSITORY / "star/cli/tests/slow_sync.c"
    slow = star.directory / "slow"
    star.configure("a", f'{SMALL_SERVER}[journal]\ndirectory = "{journal_on_disk(star)}"', lease_ms=20_000)
    prometheus = Prometheus(star)
    subprocess.run([program("cc"), "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    star.start("a", wrapper=("env", f"LD_PRELOAD={library}", f"SLOW_WHILE={slow}"))
    prometheus.await_healthy()
    prometheus.await_silent("StarDiskSlow a")
    slow.touch()
    star.attempt("set", "key", "value")
    prometheus.await_firing("StarDiskSlow a")


def test_damaged_values(star: Deployment) -> None:
    # The store holds less than half of them, so some of each kind are only on the disk.
    keys = [f"{kind}-{number}" for number in range(8) for kind in ("repairable", "lost")]
    journal = journal_on_disk(star)
    star.configure("a", f'{SMALL_SERVER}[journal]\ndirectory = "{journal}"', lease_ms=20_000)
    prometheus = Prometheus(star)
    star.start("a")
    star.await_ready("a")
    for key in keys:
        star.run("set", key, stdin=f"<{key}>".encode().ljust(MIB, b"."))
    prometheus.await_healthy()
    prometheus.await_silent("StarJournalDamaged a", "StarDiskFailing a")

    # The log has a second copy of each value.
    damage(journal.glob("star/a/values-*"), rb"<(repairable|lost)-\d>")
    damage(journal.glob("star/a/log-*"), rb"<lost-\d>")
    for key in keys:
        star.attempt("get", key)
    prometheus.await_firing("StarDiskFailing a")
    prometheus.await_firing("StarJournalDamaged a")
