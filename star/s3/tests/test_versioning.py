"""Tests of versions and delete markers."""

from __future__ import annotations

from functools import partial

import pytest
from buckets import Bucket, tag_set
from checks import MIB, data, etag, race, refused
from gateway import S3, Gateway


def test_each_version_keeps_its_bytes_and_attributes(bucket: Bucket) -> None:
    assert "VersionId" not in bucket.put("k", data(5 * MIB), Metadata={"n": "0"})
    bucket.set_versioning()
    ids = ["null", bucket.put("k", b"", Metadata={"n": "1"})["VersionId"]]
    ids.append(bucket.put_parts("k", data(5 * MIB + 1), b"tail", Metadata={"n": "2"})["VersionId"])
    ids.append(bucket.put("k", Metadata={"n": "3"})["VersionId"])
    bucket.put_object_tagging(Key="k", VersionId=ids[2], Tagging=tag_set(a="1"))
    assert [bucket.tags("k", VersionId=version) for version in ids] == [{}, {}, {"a": "1"}, {}]
    assert bucket.versions() == ids[::-1]
    bodies = [data(5 * MIB), b"", data(5 * MIB + 1) + b"tail", b"data"]
    assert [etag(bucket.read("k", VersionId=version)) for version in ids] == [etag(body) for body in bodies]
    for number in (3, 2, 1, 0):
        answer = bucket.get_object(Key="k")
        assert (answer["VersionId"], answer["Metadata"]) == (ids[number], {"n": str(number)})
        assert etag(answer["Body"].read()) == etag(bodies[number])
        bucket.delete("k", VersionId=ids[number])
    bucket.delete_bucket()


def test_a_delete_marker_hides_the_object(versioned: Bucket) -> None:
    versioned.put("k")
    marker = versioned.delete("k")
    assert marker["DeleteMarker"] and versioned.keys() == []
    with refused(404, "NoSuchKey") as raised:
        versioned.read("k")
    assert raised.value.response["ResponseMetadata"]["HTTPHeaders"]["x-amz-delete-marker"] == "true"
    with refused(405, "MethodNotAllowed"):
        versioned.read("k", VersionId=marker["VersionId"])
    with refused(409, "BucketNotEmpty"):
        versioned.delete_bucket()
    assert versioned.delete("k", VersionId=marker["VersionId"])["DeleteMarker"]
    assert versioned.read("k") == b"data"


def test_a_copy_restores_an_old_version(versioned: Bucket) -> None:
    old = versioned.put("k", b"old")["VersionId"]
    versioned.put("k", b"new")
    answer = versioned.copy_object(Key="k", CopySource=versioned.source("k", VersionId=old))
    assert answer["CopySourceVersionId"] == old and answer["VersionId"] == versioned.versions()[0]
    versioned.delete("k", VersionId=old)
    with refused(404, "NoSuchVersion"):
        versioned.read("k", VersionId=old)
    assert versioned.read("k") == b"old"


def test_a_bucket_is_emptied_page_by_page(versioned: Bucket) -> None:
    for key in "aaaaabbb":
        versioned.put(key)
    assert versioned.delete_objects(Delete={"Objects": [{"Key": "a"}]})["Deleted"][0]["DeleteMarker"]
    # Each page starts after a version that no longer exists.
    for page in versioned.s3.get_paginator("list_object_versions").paginate(Bucket=versioned.name, MaxKeys=2):
        found = page.get("Versions", []) + page.get("DeleteMarkers", [])
        objects = [{"Key": entry["Key"], "VersionId": entry["VersionId"]} for entry in found]
        assert len(versioned.delete_objects(Delete={"Objects": objects})["Deleted"]) == len(objects)
    versioned.delete_bucket()


def test_concurrent_puts_all_become_versions(bucket: Bucket, second_s3: S3) -> None:
    other = Bucket(second_s3, bucket.name)
    other.put("k", b"0")
    bucket.set_versioning()
    puts = [partial(writer.put, "k", b"%d" % number) for number, writer in enumerate([bucket, other] * 4, 1)]
    assert race(*puts) == ["OK"] * 8
    assert sorted(int(bucket.read("k", VersionId=version)) for version in bucket.versions()) == list(range(9))


@pytest.mark.parametrize("first_id", ["null", "new"])
def test_restores_keep_one_version_of_a_null_version(gateway: Gateway, bucket: Bucket, first_id: str) -> None:
    """Two backups have the same version under different ids, because a restore has had to rename it."""
    files = {"null": f"{bucket.name}-null", "new": f"{bucket.name}-new"}
    bucket.set_versioning("Suspended").put("k", b"first")
    gateway.star("backup", files["null"], "--prefix", f"{bucket.name}/")
    bucket.put("k", b"second")
    with pytest.raises(AssertionError, match="1 not current"):
        gateway.star("restore", files["null"])
    bucket.delete("k", VersionId="null")
    gateway.star("backup", files["new"], "--prefix", f"{bucket.name}/")
    (renamed,) = bucket.versions()
    bucket.delete("k", VersionId=renamed)

    for file in (files[first_id], *files.values()):
        gateway.star("restore", file)
    assert bucket.versions() == ["null" if first_id == "null" else renamed]
    assert bucket.read("k") == b"first"
