"""Tests that `star backup` and `star restore` keep buckets and versions, also after damage."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from botocore.exceptions import ClientError
from buckets import Bucket
from checks import MIB, data, refused
from cluster import closed_cluster
from gateway import single
from restoring import attempt, bodies, contents, flip, leave_newer, paused_backup
from times import wait_until

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, dict[str, object]]:
    """A backup file, and the contents of its store."""
    directory = tmp_path_factory.mktemp("backup")
    with single(directory, "--bucket", "empty") as gateway:
        s3 = gateway.client()
        Bucket.create(s3, "plain").put_parts("k", data(5 * MIB + 1), b"tail", Metadata={"a": "1"}, Tagging="t=1")
        Bucket.create(s3, "locked", ObjectLockEnabledForBucket=True).put("k", ObjectLockLegalHoldStatus="ON")
        history = Bucket.create(s3, "history")
        history.put("a", b"before versioning")
        history.set_versioning().put_parts("a", data(5 * MIB), b"tail")
        for number, key in enumerate("abcd" * 2):
            history.put(key, data(number * 1000), Tagging=f"n={number}")
        history.delete("b")
        gateway.star("backup", "file")
        return str(directory / "file"), contents(s3)


@pytest.mark.parametrize("flags", [[], ["--set", "cluster.stars=3"]], ids=["same stars", "other stars"])
def test_a_fresh_store_gets_everything(backup: tuple[str, dict[str, object]], tmp_path: Path, flags: list[str]) -> None:
    file, expected = backup
    with single(tmp_path, "--data", "data", "--bucket", "first", *flags) as gateway:
        s3 = gateway.client()
        s3.delete_bucket(Bucket="first")
        gateway.star("restore", file)
        assert contents(s3) == expected
        assert gateway.star("restore", file).startswith("0 objects restored")

        locked, history = Bucket(s3, "locked"), Bucket(s3, "history")
        with refused(403, "AccessDenied"):
            locked.delete("k", VersionId=locked.versions()[0])
        old = history.versions(Prefix="a")
        assert [history.put("a")["VersionId"], *old] == history.versions(Prefix="a")
        history.delete("b", VersionId=history.markers()[0])
        assert gateway.native()["history/b"] == data(5000)


def test_overwrite_replaces_the_first_bucket(backup: tuple[str, dict[str, object]], tmp_path: Path) -> None:
    file, expected = backup
    with single(tmp_path, "--bucket", "history") as gateway:
        gateway.star("restore", "--overwrite", file)
        assert contents(gateway.client()) == expected


@pytest.mark.usefixtures("unguarded")
def test_a_restore_adds_versions_and_removes_none(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        s3 = gateway.client()
        for number, flags in enumerate([[], ["--overwrite"]]):
            bucket = Bucket.create(s3, f"vault{number}", ObjectLockEnabledForBucket=True)
            january = bucket.put("ledger", b"january")["VersionId"]
            bucket.put("ledger", b"february")
            bucket.put("deleted", b"old")
            purged = bucket.put("purged", b"only")["VersionId"]
            bucket.put("native", b"saved")
            gateway.star("backup", "file", "--bucket", bucket.name, "--replace")
            bucket.put(
                "ledger", b"march", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate="2100-01-01T00:00:00Z"
            )
            bucket.delete("deleted")
            gateway.star("set", f"{bucket.name}/native", "newer")
            wanted = contents(s3)
            bucket.delete("ledger", VersionId=january)
            bucket.delete("purged", VersionId=purged)

            before = contents(s3)
            planned = attempt(gateway, "restore", "file", "--dry-run", "--json", *flags).stdout.splitlines()
            added = [line for line in map(json.loads, planned) if line["status"] == "WOULD_RESTORE"]
            assert {line["version_id"] for line in added if "version_id" in line} == {january, purged}
            assert contents(s3) == before

            assert leave_newer(gateway, *flags).endswith("3 not current\n")
            assert contents(s3) == wanted
            assert leave_newer(gateway, *flags).startswith("0 objects restored")


@pytest.mark.usefixtures("unguarded")
def test_a_restore_keeps_the_versions_of_a_bucket_that_had_none(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client())
        bucket.put("k", b"saved")
        gateway.star("backup", "file")
        bucket.set_versioning().put("k", b"newer")
        bucket.delete("k", VersionId="null")
        gateway.star("set", f"{bucket.name}/k", "native")
        leave_newer(gateway, "--overwrite")
        assert bucket.get_bucket_versioning()["Status"] == "Enabled"
        assert bodies(bucket, "k") == [b"native", b"newer", b"saved"]


def test_a_prefix_selects_the_versions_of_its_keys_and_their_bucket(tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    with single(tmp_path) as gateway:
        s3 = gateway.client()
        for name in ["photos", "photos-2"]:
            bucket = Bucket.create(s3, name, ObjectLockEnabledForBucket=True)
            for key in ["dir/a", "dir/a", "dirt", "other"]:
                bucket.put(key, data(len(bucket.versions())))
        wanted = Bucket(s3, "photos").list_object_versions(Prefix="dir/")["Versions"]
        gateway.star("backup", "all")
        gateway.star("backup", "part", "--prefix", "photos/dir/")
    for words in [["../part"], ["../all", "--prefix", "photos/dir/"]]:
        with single(tmp_path / "new") as gateway:
            gateway.star("restore", *words)
            bucket = Bucket(gateway.client(), "photos")
            assert bucket.list_object_versions()["Versions"] == wanted
            assert bodies(bucket, "dir/a") == [data(1), data(0)]
            assert bucket.get_object_lock_configuration()["ObjectLockConfiguration"]["ObjectLockEnabled"] == "Enabled"
            assert "photos-2" not in contents(gateway.client())


def test_a_damaged_version_costs_only_itself(tmp_path: Path) -> None:
    old = b"<the old version>" + data(100_000)
    with single(tmp_path, "--data", "data") as gateway:
        bucket = Bucket.create(gateway.client(), "vault", ObjectLockEnabledForBucket=True)
        version = bucket.put("ledger", old, ObjectLockLegalHoldStatus="ON")["VersionId"]
        bucket.put("ledger", b"new")
        gateway.star("backup", "file")
    assert [path for path in tmp_path.glob("data/journal/*/*/values-*") if flip(path, b"<the old version>")]

    with single(tmp_path, "--data", "data") as gateway:
        failed = attempt(gateway, "backup", "file")
        assert failed.returncode == 1 and 'damaged: the content of a version of "vault/ledger"' in failed.stderr
        assert f"Its version id is {version}" in failed.stderr
        message = f'version {version} of "vault/ledger" is damaged.*restore BACKUP --damaged'
        with pytest.raises(ClientError, match=message):
            Bucket(gateway.client(), "vault").read("ledger", VersionId=version)
        gateway.star("restore", "file", "--damaged")
        assert bodies(Bucket(gateway.client(), "vault"), "ledger") == [b"new", old]

    assert flip(tmp_path / "file", b"<the old version>")
    for file in ["file.incomplete-1", "file"]:
        with single(tmp_path) as gateway:
            done = attempt(gateway, "restore", file)
            assert done.returncode == 1 and "is incomplete" in done.stderr, done.stderr
            assert f'version {version} of "vault/ledger" has no content' in done.stderr
            assert bodies(Bucket(gateway.client(), "vault"), "ledger") == [b"new"]


def test_a_version_that_is_deleted_during_a_backup_fails_no_restore(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client(), "docs").set_versioning()
        large = b"<the first content>" + data(20 * MIB)
        bucket.put("a", large)
        deleted = bucket.put("z", data(MIB))["VersionId"]
        for key in "az":
            bucket.put(key, b"new")
        # The first content follows all entries.
        with paused_backup(gateway, b"<the first content>"):
            bucket.delete("z", VersionId=deleted)
    with single(tmp_path) as gateway:
        done = attempt(gateway, "restore", "file")
        assert done.returncode == 0 and f'version {deleted} of "docs/z" was deleted during' in done.stderr, done.stderr
        bucket = Bucket(gateway.client(), "docs")
        assert (bodies(bucket, "a"), bodies(bucket, "z")) == ([b"new", large], [b"new"])


@pytest.mark.usefixtures("unguarded")
def test_a_lost_current_object_is_no_delete(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client(), "docs").set_versioning()
        bucket.put("k", b"old")
        bucket.put("k", b"<current>")
        bucket.put("deleted")
        gateway.star("del", "docs/deleted")
        gateway.star("backup", "file")
    # The key's own object comes before the version's content.
    assert flip(tmp_path / "file", b"<current>")
    with single(tmp_path) as gateway:
        assert attempt(gateway, "restore", "file").returncode == 1
        bucket = Bucket(gateway.client(), "docs")
        assert bucket.keys() == ["k"] and bucket.read("k") == b"<current>"
        assert bodies(bucket, "k") == [b"<current>", b"old"]


def test_a_key_that_cannot_read_versions_replaces_no_backup_of_a_bucket(tmp_path: Path) -> None:
    with single(tmp_path, "--data", "data") as gateway:
        Bucket.create(gateway.client(), "docs").set_versioning().put("k")
        gateway.star("backup", "file", "--bucket", "docs")
        saved = (tmp_path / "file").read_bytes()
        gateway.star("keys", "add", "reader", "--read", "docs/")
        reader = ["--key-file", "reader.key", "backup"]
        wait_until(lambda: attempt(gateway, *reader, "objects").returncode == 0)
        assert "no S3 buckets or versions" in attempt(gateway, *reader, "objects", "--prefix", "docs/").stderr
        failed = attempt(gateway, *reader, "file", "--bucket", "docs")
        assert failed.returncode == 1 and "settings and versions" in failed.stderr
        failed = attempt(gateway, *reader, "file")
        assert failed.returncode == 1 and "it has S3 buckets" in failed.stderr
        assert (tmp_path / "file").read_bytes() == saved


def test_the_backup_of_an_empty_cluster_replaces_none_with_objects(tmp_path: Path) -> None:
    with closed_cluster(tmp_path, 1, {}) as cluster:
        for _ in range(2):
            cluster.star("backup", "file")
        cluster.star("set", "k", "the last copy")
        cluster.star("backup", "file")
        cluster.star("del", "k")
        failed = cluster.try_star("backup", "file")
        assert failed.returncode == 1 and "file is unchanged" in failed.stderr
        cluster.star("restore", "file")
        assert cluster.star("get", "k") == "the last copy"


@pytest.mark.parametrize("flags", [[], ["--overwrite"]], ids=["add", "overwrite"])
@pytest.mark.usefixtures("unguarded")
def test_a_native_write_is_restored_below_newer_changes(tmp_path: Path, flags: list[str]) -> None:
    with single(tmp_path) as gateway:
        bucket, native = Bucket.create(gateway.client(), "docs").set_versioning(), gateway.native()
        large = data(5 * MIB)
        for key in ["deleted", "large", "native"]:
            bucket.put(key, b"first")
        for key in ["deleted", "native", "only"]:
            native.set(f"docs/{key}", b"saved")
        native.set("docs/large", large)
        gateway.star("backup", "file")
        gateway.star("del", "docs/deleted")
        for key in ["large", "native", "only"]:
            native.set(f"docs/{key}", b"newer")
        # A listing records the delete.
        assert len(bucket.markers()) == 1

        assert leave_newer(gateway, *flags).startswith("0 objects and 4 versions restored")
        assert bucket.keys() == ["large", "native", "only"]
        assert bodies(bucket, "deleted") == [b"saved", b"first"]
        assert bodies(bucket, "large") == [b"newer", large, b"first"]
        assert bodies(bucket, "native") == [b"newer", b"saved", b"first"]
        assert bodies(bucket, "only") == [b"newer", b"saved"]
        assert leave_newer(gateway, *flags).startswith("0 objects restored")


def test_locked_versions_get_object_lock_without_the_settings_of_their_bucket(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client(), "vault", ObjectLockEnabledForBucket=True)
        bucket.put("free")
        bucket.put("held", ObjectLockLegalHoldStatus="ON")
        gateway.star("backup", "file")
        assert "assumed" not in attempt(gateway, "restore", "file").stderr
    assert flip(tmp_path / "file", b'has_object_lock":true')
    with single(tmp_path) as gateway:
        for flags in [["--dry-run"], []]:
            done = attempt(gateway, "restore", "file", *flags)
            assert done.returncode == 1 and '"vault": versioning and object lock enabled' in done.stderr, done.stderr
            assert "default retention, lifecycle rules" in done.stderr
        bucket = Bucket(gateway.client(), "vault")
        assert bucket.get_object_lock_configuration()["ObjectLockConfiguration"]["ObjectLockEnabled"] == "Enabled"
        with refused(403, "AccessDenied"):
            bucket.delete("held", VersionId=bucket.versions(Prefix="held")[0])


def test_a_selection_that_matches_nothing_replaces_no_backup_and_restores_nothing(tmp_path: Path) -> None:
    with single(tmp_path, "--bucket", "empty") as gateway:
        Bucket.create(gateway.client(), "docs").put("k")
        gateway.star("backup", "file")
        saved = (tmp_path / "file").read_bytes()
        for number, prefix in enumerate(["typo/", "docs/typo/"]):
            failed = attempt(gateway, "backup", "file", "--prefix", prefix)
            assert failed.returncode == 1 and "file is unchanged" in failed.stderr
            assert (tmp_path / "file").read_bytes() == saved
            for _ in range(2):
                done = attempt(gateway, "backup", f"new{number}", "--prefix", prefix)
                assert done.returncode == 0 and "warning: no key starts with" in done.stderr
        for selection in ["--bucket=typo", "--prefix=typo", "--prefix=docs/typo"]:
            failed = attempt(gateway, "restore", "file", selection)
            assert failed.returncode == 1 and "nothing was restored" in failed.stderr
        gateway.star("restore", "file", "--bucket", "empty")
