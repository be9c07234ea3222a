"""Tests that `star backup` and `star restore` keep buckets and versions."""

from __future__ import annotations

from pathlib import Path

import pytest
from buckets import Bucket
from checks import MIB, data, etag, refused
from gateway import S3, single


def contents(s3: S3) -> dict[str, object]:
    """Returns what clients see of all buckets."""
    found: dict[str, object] = {}
    for entry in s3.list_buckets()["Buckets"]:
        bucket = Bucket(s3, entry["Name"])
        page, status = bucket.list_object_versions(), bucket.get_bucket_versioning().get("Status")
        found[bucket.name] = (entry, status, bucket.keys(), page.get("Versions"), page.get("DeleteMarkers"))
        for version in page.get("Versions", []):
            names = {"Key": version["Key"], "VersionId": version["VersionId"]}
            answer, tags = bucket.get_object(**names), bucket.get_object_tagging(**names)["TagSet"]
            del answer["ResponseMetadata"]
            found[f"{bucket.name} {names}"] = (etag(answer.pop("Body").read()), answer, tags)
    return found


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
