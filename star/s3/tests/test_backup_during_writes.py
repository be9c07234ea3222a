"""Tests the restore of keys that got their objects after a backup had listed them."""

from __future__ import annotations

from pathlib import Path

import pytest
from buckets import Bucket, current, history, tag_set
from checks import MIB, data
from gateway import OLD_FORMAT, single
from restoring import attempt, bodies, leave_newer, paused_backup

PAUSE = b"<the backup pauses here>"


@pytest.fixture(scope="module", params=[{}, OLD_FORMAT], ids=["index", "list"])
def backup(request, tmp_path_factory):
    """A backup file, and the current objects and the history of the bucket `docs` at the end of the run."""
    directory = tmp_path_factory.mktemp("backup")
    with single(directory, **request.param) as gateway:
        bucket, native = (Bucket.create(gateway.client(), name).set_versioning() for name in ["docs", "native"])
        bucket.put("large", PAUSE + data(20 * MIB))
        for key in ["again", "undeleted"]:
            bucket.put(key, b"old")
            marker = bucket.delete(key)["VersionId"]
        for key in ["unchanged", "tagged"]:
            version = native.put(key, b"old")["VersionId"]
            gateway.star("del", f"native/{key}")
        with paused_backup(gateway, PAUSE):
            for key in ["again", "new"]:
                bucket.put(key, b"new", Tagging="t=1")
            bucket.delete("undeleted", VersionId=marker)
            native.put_object_tagging(Key="tagged", VersionId=version, Tagging=tag_set(t="2"))
        return str(directory / "file"), current(bucket), history(bucket)


def test_a_key_that_gets_its_object_during_a_backup_is_restored_with_it(backup, tmp_path: Path) -> None:
    file, objects, versions = backup
    with single(tmp_path) as gateway:
        gateway.star("restore", file)
        assert attempt(gateway, "restore", file).stdout.startswith("0 objects restored")
        bucket, native = (Bucket(gateway.client(), name) for name in ["docs", "native"])
        assert bucket.keys() == ["again", "large", "new", "undeleted"]
        assert (current(bucket), history(bucket)) == (objects, versions)
        assert native.keys() == []
        assert bodies(native, "unchanged") == bodies(native, "tagged") == [b"old"]


def test_a_planted_bug_restores_such_keys_as_deleted(backup, tmp_path: Path, monkeypatch) -> None:
    with single(tmp_path) as gateway:
        monkeypatch.setenv("STAR_PLANTED_BUG", "restore-deletes-new-keys")
        assert attempt(gateway, "restore", backup[0]).returncode == 0
        assert Bucket(gateway.client(), "docs").keys() == ["large"]


def test_a_newer_version_of_such_a_key_is_reported_and_can_be_replaced(backup, tmp_path: Path) -> None:
    (tmp_path / "file").symlink_to(backup[0])
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client(), "docs").set_versioning()
        bucket.put("new", b"newer")
        leave_newer(gateway, "--overwrite")
        assert bucket.read("new") == b"newer"
        gateway.star("restore", "file", "--make-current")
        assert bodies(bucket, "new") == [b"new", b"newer", b"new"]
        assert current(bucket) == backup[1]
