"""Finds the crashes among a test's processes. A crash often shows only as a wait that never ends."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

#: What the log of a crashed server has, or that of the program that started it.
LOGGED_CRASHES = ("panicked", "internal error", " exited (")


def descendants() -> dict[Path, list[str]]:
    """Returns the directory in /proc of each process below this one, with the fields of its `stat` after the name."""
    others = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            others[process] = (process / "stat").read_text().rpartition(")")[2].split()
    found: dict[Path, list[str]] = {}
    parents = {str(os.getpid())}
    while children := {process: fields for process, fields in others.items() if fields and fields[1] in parents}:
        found.update(children)
        parents = {process.name for process in children}
    return found


def find() -> list[str]:
    """Describes each failed process whose status the test has not collected, and each log that reports a crash."""
    crashes = []
    logs = set()
    for process, fields in descendants().items():
        if fields[0] == "Z" and fields[49] != "0":
            crashes.append(f"process {process.name} ended with wait status {fields[49]}")
        with suppress(OSError):
            logs.add(Path(os.readlink(process / "fd/2")))
    # The captured output of the test itself is a deleted file, which the report includes.
    for log in logs:
        with suppress(OSError):
            lines = log.read_text(errors="replace").splitlines() if log.is_file() else []
            crashes += [f"{log}: {line}" for line in lines if any(words in line for words in LOGGED_CRASHES)][:1]
    return crashes
