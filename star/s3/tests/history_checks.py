"""Checks of recorded histories, and of what replicas and restored backups hold."""

from __future__ import annotations

import base64
import json
import math
import subprocess
from pathlib import Path

from gateway import STAR
from recorded_clients import Operation, digest, read_of
from times import TIMEOUT

#: The digest and the version of each key's object.
Objects = dict[str, tuple[str, int]]


def check_history(history: list[Operation], file: Path) -> None:
    file.write_text("".join(json.dumps(operation) + "\n" for operation in history))
    done = subprocess.run([STAR, "check", file], capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, f"{file} fails `star check`: {done.stdout}{done.stderr}"


def reads_of(objects: Objects, history: list[Operation], start: int, end: int) -> list[Operation]:
    """Returns reads from `start` to `end` that find these objects, and none under the history's other keys."""
    keys = objects.keys() | {operation["key"] for operation in history}
    return [read_of(key, start, end, *objects.get(key, ())) for key in sorted(keys)]


def reads_of_backup(values: dict[str, str], history: list[Operation], start: int, end: int) -> list[Operation]:
    """Like `reads_of`. A restore changes the versions, so it takes the original ones from the history."""
    versions = {(one["key"], one["value"]): one["version"] for one in history if one.get("ok") and "value" in one}
    unanswered = {(one["key"], one.get("value")) for one in history if "ret" not in one and one["call"] <= end}
    # Only the backup has seen these writes, so their versions are unknown.
    unseen = {key for key, value in values.items() if (key, value) not in versions}
    for key in unseen:
        assert (key, values[key]) in unanswered, f"no client has written the backup's value of {key}"
    objects = {key: (value, versions[key, value]) for key, value in values.items() if key not in unseen}
    return [read for read in reads_of(objects, history, start, end) if read["key"] not in unseen]


def instant_of_backup(values: dict[str, str], history: list[Operation], start: int, end: int) -> tuple[int, int]:
    """Narrows a run's time to that in which all its values may have been current at once, as in a snapshot."""
    answered = [one for one in history if one.get("ok") and "version" in one]
    versions = {one["key"]: one["version"] for one in answered if values.get(one["key"], "") == one.get("value")}
    writes = [one for one in history if one["op"] != "r" and values.get(one["key"], "") == one.get("value")]
    # A delete has the version of the object that it has removed.
    later = [one for one in answered if one["version"] + (one["op"] == "del") > versions.get(one["key"], math.inf)]
    last = max(writes, key=lambda one: one["call"])
    first = min(later, key=lambda one: one["ret"], default={"ret": end})
    start = max(start, last["call"])
    end = min(end, first["ret"])
    assert start <= end, f"the backup is no snapshot of its time: it has {last}, but not {first}"
    return start, end


def objects_in_journal(journal: Path) -> Objects:
    """Verifies the journal of a stopped server, and reads all its objects."""
    done = subprocess.run([STAR, "store", "verify", journal], capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stdout + done.stderr
    objects = {}
    with subprocess.Popen([STAR, "store", "dump", journal, "--json"], stdout=subprocess.PIPE) as dump:
        for line in map(json.loads, dump.stdout or ()):
            # A JSON client may have written a value that is no string.
            value = base64.b64decode(line["value_b64"]) if "value_b64" in line else str(line["value"]).encode()
            objects[line["key"]] = digest(value), line["version"]
    assert dump.returncode == 0
    return objects


def check_replicas(journals: dict[str, Objects], members: list[list[str]]) -> Objects:
    """Fails unless each object is at exactly the members of one star, and equal there. Returns all objects."""
    objects = {key: found for journal in journals.values() for key, found in journal.items()}
    for key, found in objects.items():
        copies = {name: journal[key] for name, journal in journals.items() if key in journal}
        assert set(copies) in map(set, members), f"{key!r} is at {list(copies)}, but the stars are at {members}"
        assert set(copies.values()) == {found}, f"the copies of {key!r} differ: {copies}"
    return objects
