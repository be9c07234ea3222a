"""Tests the restore of keys that changed between a backup's reads of their objects and of their records."""

from __future__ import annotations

from pathlib import Path

import pytest
from botocore.exceptions import BotoCoreError
from buckets import Bucket, current, history, tag_set
from checks import MIB, data
from gateway import single
from migrate_lists import rewrite_as_lists
from restoring import attempt, bodies, listed, paused_backup

pytestmark = pytest.mark.extended

PAUSE = b"<the backup pauses here>"
Backup = tuple[str, dict[str, object], set[tuple[str, str, str]]]


@pytest.fixture(scope="module", params=["index", "list"])
def backup(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Backup:
    """A backup file, and the current objects and the history of the bucket `docs` at the end of the run."""
    directory = tmp_path_factory.mktemp("backup")
    with single(directory, STAR_S3_UNGUARDED="native") as gateway:
        bucket, native = (Bucket.create(gateway.client(), name).set_versioning() for name in ["docs", "native"])
        bucket.put("large", PAUSE + data(20 * MIB))
        for key in ["again", "undeleted"]:
            bucket.put(key, b"old")
            marker = bucket.delete(key)["VersionId"]
        for key in ["unchanged", "tagged"]:
            version = native.put(key, b"old")["VersionId"]
            gateway.star("del", f"native/{key}")
        for key in ["a-deleted", "a-replaced", "a-tagged"]:
            bucket.put(key, b"old")
        if request.param == "list":
            rewrite_as_lists(gateway.native())
        with paused_backup(gateway, PAUSE):
            bucket.delete("a-deleted")
            bucket.put("a-replaced", b"new")
            bucket.put_object_tagging(Key="a-tagged", Tagging=tag_set(t="3"))
            for key in ["again", "new"]:
                bucket.put(key, b"new", Tagging="t=1")
            bucket.delete("undeleted", VersionId=marker)
            native.put_object_tagging(Key="tagged", VersionId=version, Tagging=tag_set(t="2"))
        return str(directory / "file"), current(bucket), history(bucket)


def test_keys_are_restored_as_their_records_say(backup: Backup, tmp_path: Path) -> None:
    file, objects, versions = backup
    with single(tmp_path) as gateway:
        gateway.star("restore", file)
        assert gateway.star("restore", file).startswith("0 objects restored")
        bucket, native = (Bucket(gateway.client(), name) for name in ["docs", "native"])
        assert bucket.keys() == ["a-replaced", "a-tagged", "again", "large", "new", "undeleted"]
        assert (current(bucket), history(bucket)) == (objects, versions)
        assert native.keys() == []
        assert bodies(native, "unchanged") == bodies(native, "tagged") == [b"old"]


@pytest.mark.planted
def test_a_planted_bug_restores_new_keys_as_deleted(
    backup: Backup, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with single(tmp_path) as gateway:
        monkeypatch.setenv("STAR_PLANTED_BUG", "restore-deletes-new-keys")
        assert attempt(gateway, "restore", backup[0]).returncode == 0
        assert Bucket(gateway.client(), "docs").keys() == ["a-replaced", "a-tagged", "large"]


def test_newer_versions_are_reported_and_replaced_by_what_the_records_say(backup: Backup, tmp_path: Path) -> None:
    (tmp_path / "file").symlink_to(backup[0])
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client(), "docs").set_versioning()
        changed = ["a-deleted", "a-replaced", "a-tagged", "new"]
        for key in changed:
            bucket.put(key, b"newer")
        for flags in [["--dry-run"], []]:
            done = attempt(gateway, "restore", "file", "--overwrite", "--json", *flags)
            assert (done.returncode, listed(done, "NOT_CURRENT")) == (1, changed), done
        assert bucket.read("new") == b"newer"
        gateway.star("restore", "file", "--make-current")
        assert bodies(bucket, "new") == [b"new", b"newer", b"new"]
        assert current(bucket) == backup[1]
        assert gateway.star("restore", "file", "--make-current").startswith("0 objects restored")


def test_a_current_version_that_is_removed_during_a_backup_is_restored_once(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client(), "docs").set_versioning()
        bucket.put("large", PAUSE + data(20 * MIB))
        bucket.put("a", b"old")
        versions = {key: bucket.put(key, b"removed")["VersionId"] for key in "ab"}
        with paused_backup(gateway, PAUSE):
            for key, version in versions.items():
                bucket.delete(key, VersionId=version)
        assert listed(attempt(gateway, "restore", "file", "--json"), "NOT_CURRENT") == ["a"]
        gateway.star("restore", "file", "--make-current")
        assert bucket.read("a") == bucket.read("b") == b"removed"
    with single(tmp_path) as gateway:
        gateway.star("restore", "file")
        assert gateway.star("restore", "file").startswith("0 objects restored")
        bucket = Bucket(gateway.client(), "docs")
        assert (bodies(bucket, "a"), bodies(bucket, "b")) == ([b"removed", b"old"], [b"removed"])


def test_an_unfinished_write_is_newer_than_the_index_in_a_later_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client(), "docs").set_versioning()
        # A restore merges 256 records at once. These fill a whole batch between the head and the index of "k".
        for _ in range(520):
            bucket.delete("a")
        bucket.put("k", b"old")
        bucket.delete("k")
        (tmp_path / "crash").write_text("decided")
        monkeypatch.setenv("STAR_S3_CRASH_FILE", str(tmp_path / "crash"))
        with gateway.another() as crashing, pytest.raises(BotoCoreError):
            Bucket(crashing.client(), "docs").put("k", b"new")
        monkeypatch.delenv("STAR_S3_CRASH_FILE")
        gateway.star("backup", "file")
    with single(tmp_path) as gateway:
        gateway.star("restore", "file")
        assert gateway.star("restore", "file").startswith("0 objects restored")
        assert Bucket(gateway.client(), "docs").read("k") == b"new"
