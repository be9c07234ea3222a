"""Tests of creating, listing and deleting buckets."""

from __future__ import annotations

import time
from functools import partial

import pytest
from buckets import Bucket, Upload, tag_set
from checks import outcome, race, refused
from gateway import S3, Gateway
from raw_http import send
from signer import Signer


def names(s3: S3) -> list[str]:
    return [entry["Name"] for entry in s3.list_buckets()["Buckets"]]


def test_create_list_and_delete(s3: S3, bucket: Bucket) -> None:
    bucket.head_bucket()
    assert bucket.get_bucket_location()["LocationConstraint"] is None
    assert bucket.name in names(s3) and names(s3) == sorted(names(s3))
    bucket.delete_bucket()
    assert bucket.name not in names(s3)
    with refused(404):
        bucket.head_bucket()
    assert outcome(bucket.delete_bucket) == outcome(bucket.keys) == "NoSuchBucket"
    for call in (bucket.put_object, bucket.get_object, bucket.delete_object, bucket.create_multipart_upload):
        with refused(404, "NoSuchBucket"):
            call(Key="k")


@pytest.mark.parametrize("name", ["a" * 64, "Upper", "a_b", "-abc", "abc-", "a..b", ".s3", "192.168.1.1"])
def test_invalid_names(gateway: Gateway, signer: Signer, name: str) -> None:
    assert send(gateway, signer.request("PUT", f"/{name}")).error == (400, "InvalidBucketName")


def test_buckets_with_similar_names_are_separate(s3: S3) -> None:
    buckets = [Bucket.create(s3, name) for name in ("a", "abc", "abc-d", "abc.d", "abc0", "abc" * 21)]
    for bucket in buckets:
        bucket.put(bucket.name)
    for bucket in buckets:
        assert bucket.keys() == [bucket.name]
        bucket.delete(bucket.name)
        bucket.delete_bucket()


def test_creating_a_bucket_again_changes_nothing(versioned: Bucket) -> None:
    versioned.put("k")
    assert outcome(versioned.create_bucket) in ("OK", "BucketAlreadyOwnedByYou")
    assert versioned.keys() == ["k"] and versioned.get_bucket_versioning()["Status"] == "Enabled"


def test_a_bucket_with_objects_stays_usable(bucket: Bucket) -> None:
    bucket.put("a")
    with refused(409, "BucketNotEmpty"):
        bucket.delete_bucket()
    bucket.put("b")
    assert bucket.keys() == ["a", "b"]


def test_a_new_bucket_inherits_nothing_from_a_deleted_one(versioned: Bucket, second_s3: S3) -> None:
    other = Bucket(second_s3, versioned.name)
    Upload(other, "k").part(1)
    versioned.delete_bucket()
    with refused(404, "NoSuchBucket"):
        other.put("late")
    versioned.create_bucket()
    assert "Status" not in other.get_bucket_versioning()
    assert other.uploads() == other.versions() == []


@pytest.mark.parametrize("versioning", [False, True])
def test_delete_bucket_and_put_never_both_win(gateway: Gateway, s3: S3, second_s3: S3, versioning: bool) -> None:
    def delete_after(seconds: float, name: str) -> None:
        time.sleep(seconds)
        second_s3.delete_bucket(Bucket=name)

    store = gateway.native()
    for number in range(30):
        bucket = Bucket.create(s3).set_versioning() if versioning else Bucket.create(s3)
        put, delete = race(partial(bucket.put, "k"), partial(delete_after, number / 10_000, bucket.name))
        assert put in ("OK", "NoSuchBucket", "OperationAborted", "SlowDown") and delete in ("OK", "BucketNotEmpty")
        if put == "OK":
            assert delete != "OK" and bucket.read("k") == b"data"
        if delete == "OK":
            assert f"{bucket.name}/k" not in store
            assert Bucket.create(s3, bucket.name).versions() == []


def test_concurrent_changes_of_settings_are_all_kept(s3: S3, second_s3: S3) -> None:
    for _ in range(5):
        bucket = Bucket.create(s3)
        tag = partial(second_s3.put_bucket_tagging, Bucket=bucket.name, Tagging=tag_set(a="1"))
        assert race(bucket.set_versioning, tag) == ["OK", "OK"]
        assert bucket.get_bucket_versioning()["Status"] == "Enabled" and bucket.get_bucket_tagging()["TagSet"]
