"""The checks of test_features_together.py must notice each kind of fault."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
from buckets import Bucket
from history_checks import Objects, check_history, check_replicas, reads_of, reads_of_backup
from recorded_clients import read_of
from recorded_versions import Change, RecordedVersions

#: The key has `old` from time 2, and `new` from time 6. A write of `late` at time 9 got no response.
HISTORY = [
    {**read_of("k", 1, 2, "old", 1), "op": "w"},
    {**read_of("k", 5, 6, "new", 2), "op": "w"},
    {"client": 0, "op": "w", "key": "k", "value": "late", "call": 9},
]


def test_a_lost_stale_or_foreign_object_fails_the_history(tmp_path: Path) -> None:
    def check(objects: Objects) -> None:
        check_history(HISTORY + reads_of(objects, HISTORY, 7, 8), tmp_path / "history")

    check({"k": ("new", 2)})
    wrong: list[Objects] = [{}, {"k": ("old", 1)}, {"k": ("torn", 2)}, {"k": ("new", 2), "other": ("new", 1)}]
    for objects in wrong:
        with pytest.raises(AssertionError, match="fails `star check`"):
            check(objects)


def test_a_backup_must_have_a_value_from_the_time_of_its_run(tmp_path: Path) -> None:
    def check(values: dict[str, str], start: int, end: int) -> None:
        check_history(HISTORY + reads_of_backup(values, HISTORY, start, end), tmp_path / "history")

    for value in ("old", "new", "late"):
        check({"k": value}, 3, 10)
    for values in ({}, {"k": "old"}, {"k": "late"}, {"k": "torn"}):
        with pytest.raises(AssertionError, match="fails `star check`|no client has written"):
            check(values, 7, 8)


def test_a_missing_surplus_or_different_copy_is_noticed() -> None:
    copy = {"k": ("new", 2)}
    members = [["a", "b"], ["b", "c"]]
    assert check_replicas({"a": copy, "b": copy, "c": {}}, members) == copy
    for b, c in (({}, {}), (copy, copy), ({"k": ("old", 1)}, {})):
        with pytest.raises(AssertionError, match="is at|differ"):
            check_replicas({"a": copy, "b": b, "c": c}, members)


def test_wrong_s3_versions_are_noticed() -> None:
    versions = RecordedVersions(Bucket(None, "unused"), "")
    versions.changes = [
        Change("k", "removed", 1, 2, "1", removal_call=7, removal_ret=8),
        Change("k", "old", 3, 4, "2"),
        Change("k", "new", 5, 6, "3"),
        Change("k", "late", 9, math.inf),
    ]
    versions.check_versions("k", {"3": "new", "2": "old"}, 10, 11)
    versions.check_versions("k", {"4": "late", "3": "new", "2": "old"}, 10, 11)
    wrong: dict[str, dict[str, str | None]] = {
        "is lost": {"3": "new"},
        "has the value": {"3": "new", "2": "torn"},
        "after its removal": {"3": "new", "2": "old", "1": "removed"},
        "another order": {"2": "old", "3": "new"},
        "no request has written": {"5": "late", "4": "late", "3": "new", "2": "old"},
    }
    for why, found in wrong.items():
        with pytest.raises(AssertionError, match=why):
            versions.check_versions("k", found, 10, 11)
    versions.check_current("k", "new", 10, 11)
    for value in ("old", None):
        with pytest.raises(AssertionError, match="the current version"):
            versions.check_current("k", value, 10, 11)
