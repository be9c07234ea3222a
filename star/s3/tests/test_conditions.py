"""Tests of conditional reads and writes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest
from buckets import Bucket, Upload
from checks import MIB, data, etag, from_now, outcome, race, refused
from gateway import S3, Gateway
from raw_http import Connection
from signer import Signer

OTHER = etag(b"other")


def test_conditional_reads(bucket: Bucket) -> None:
    tag = bucket.put("k")["ETag"]
    modified, earlier = bucket.head("k")["LastModified"], from_now(days=-1)
    for read in (bucket.read, bucket.head):
        read("k", IfMatch=tag, IfUnmodifiedSince=earlier)
        read("k", IfNoneMatch=OTHER, IfModifiedSince=earlier)
        read("k", IfUnmodifiedSince=modified)
        for failing in ({"IfMatch": OTHER}, {"IfUnmodifiedSince": earlier}):
            with refused(412):
                read("k", **failing)
        for unchanged in ({"IfNoneMatch": tag}, {"IfNoneMatch": f"{OTHER}, {tag}"}, {"IfModifiedSince": modified}):
            with refused(304) as raised:
                read("k", **unchanged)
            assert raised.value.response["ResponseMetadata"]["HTTPHeaders"]["etag"] == tag


@pytest.mark.parametrize("size", [10, 4 * MIB + 1])
def test_conditional_puts(any_bucket: Bucket, size: int) -> None:
    bucket, body = any_bucket, data(size)
    tag = bucket.put("k", IfNoneMatch="*")["ETag"]
    for condition in ({"IfNoneMatch": "*"}, {"IfMatch": OTHER}):
        with refused(412, "PreconditionFailed"):
            bucket.put("k", body, **condition)
    assert bucket.read("k") == b"data"
    bucket.put("k", body, IfMatch=tag)
    bucket.delete("k")
    with refused(404, "NoSuchKey"):
        bucket.put("k", IfMatch=etag(body))
    bucket.put("k", body, IfNoneMatch="*")


def test_conditional_deletes(any_bucket: Bucket) -> None:
    tag = any_bucket.put("k")["ETag"]
    with refused(412, "PreconditionFailed"):
        any_bucket.delete("k", IfMatch=OTHER)
    assert any_bucket.keys() == ["k"]
    any_bucket.delete("k", IfMatch=tag)
    assert any_bucket.keys() == []


@pytest.fixture(params=["", "Enabled", "Suspended"], ids=["plain", "versioned", "suspended"])
def jobs(request: pytest.FixtureRequest, bucket: Bucket) -> Bucket:
    """Runs the test in each state of versioning."""
    return bucket.set_versioning(request.param) if request.param else bucket


def after_delete(bucket: Bucket) -> str:
    """Returns the error of a conditional delete of a deleted key. Amazon documents 412 for a delete marker."""
    return "PreconditionFailed" if "Status" in bucket.get_bucket_versioning() else "NoSuchKey"


@pytest.mark.parametrize("delete", [Bucket.delete, Bucket.delete_in_batch])
def test_a_conditional_delete_needs_a_current_object(jobs: Bucket, delete: Callable[..., object]) -> None:
    tag = jobs.put("deleted")["ETag"]
    jobs.delete("deleted")
    before = jobs.versions(), jobs.markers()
    for key, expected in [("deleted", after_delete(jobs)), ("never", "NoSuchKey")]:
        for condition in (tag, "*", OTHER):
            assert outcome(partial(delete, jobs, key, IfMatch=condition)) == expected
    assert (jobs.versions(), jobs.markers()) == before


def test_conditions_of_size_and_time_hold_without_an_object(jobs: Bucket) -> None:
    jobs.delete("never", IfMatchSize=4)
    jobs.delete("never", IfMatchLastModifiedTime=from_now())
    with refused(404, "NoSuchKey"):
        jobs.delete("other", IfMatchSize=4, IfMatch="*")


@pytest.mark.usefixtures("unguarded")
def test_a_conditional_delete_judges_only_the_current_version(gateway: Gateway, versioned: Bucket) -> None:
    old, new = (versioned.put("k", body)["ETag"] for body in (b"old", b"new"))
    with refused(412, "PreconditionFailed"):
        versioned.delete("k", IfMatch=old)
    gateway.native().delete(f"{versioned.name}/k")
    with refused(412, "PreconditionFailed"):
        versioned.delete("k", IfMatch=new)


@pytest.mark.parametrize("delete", [Bucket.delete, Bucket.delete_in_batch])
def test_concurrent_deletes_have_one_winner(jobs: Bucket, s3: S3, second_s3: S3, delete: Callable[..., object]) -> None:
    workers = [Bucket(client, jobs.name) for client in [s3, second_s3] * 4]
    for key, condition in [("x", etag(b"data")), ("y", "*")]:
        jobs.put(key)
        outcomes = race(*(partial(delete, worker, key, IfMatch=condition) for worker in workers))
        assert sorted(outcomes) == sorted(["OK"] + [after_delete(jobs)] * 7)
        assert len(jobs.markers(Prefix=key)) == ("Status" in jobs.get_bucket_versioning())


def test_one_batch_deletes_an_object_once(jobs: Bucket) -> None:
    answer = jobs.delete_objects(Delete={"Objects": [{"Key": "k", "ETag": jobs.put("k")["ETag"]}] * 3})
    assert len(answer["Deleted"]) == 1 and [error["Code"] for error in answer["Errors"]] == [after_delete(jobs)] * 2


@pytest.mark.parametrize("kind", ["put", "multipart", "copy"])
def test_concurrent_writes_have_one_winner(any_bucket: Bucket, s3: S3, second_s3: S3, kind: str) -> None:
    def prepare(bucket: Bucket, key: str, body: bytes) -> Callable[..., object]:
        if kind == "multipart":
            upload = Upload(bucket, key)
            return partial(upload.complete, upload.part(1, body))
        if kind == "copy":
            bucket.put(body.hex(), body)
            return partial(bucket.copy_object, Key=key, CopySource=bucket.source(body.hex()))
        return partial(bucket.put, key, body)

    writers = [Bucket(client, any_bucket.name) for client in [s3, second_s3] * 3]
    for key in "xyz":
        condition = {"IfNoneMatch": "*"}
        for turn in range(2):
            bodies = [bytes([turn, number]) for number in range(len(writers))]
            outcomes = race(*(partial(prepare(one, key, body), **condition) for one, body in zip(writers, bodies)))
            assert sorted(outcomes) == ["OK"] + ["PreconditionFailed"] * 5
            assert any_bucket.read(key) == bodies[outcomes.index("OK")]
            condition = {"IfMatch": any_bucket.head(key)["ETag"]}
        assert len(any_bucket.versions(Prefix=key)) <= 2


def test_writes_that_keep_the_etag_do_not_conflict(any_bucket: Bucket) -> None:
    write = partial(any_bucket.put, "k", IfMatch=any_bucket.put("k")["ETag"])
    assert race(*[write] * 8) == ["OK"] * 8


def test_the_condition_holds_at_the_end_of_the_upload(gateway: Gateway, signer: Signer, any_bucket: Bucket) -> None:
    for name, value in [("if-none-match", "*"), ("if-match", etag(b"if-none-match"))]:
        request = signer.request("PUT", f"/{any_bucket.name}/k", data(5 * MIB), {name: value})
        with Connection(gateway) as connection:
            connection.write(request.head() + request.body[:-1])
            any_bucket.put("k", name.encode())
            connection.write(request.body[-1:])
            assert connection.response().error == (412, "PreconditionFailed")
        assert any_bucket.read("k") == name.encode()
