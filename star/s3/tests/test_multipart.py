"""Tests of multipart uploads."""

from __future__ import annotations

from functools import partial

import pytest
from buckets import Bucket, Upload
from checks import MIB, data, digest, etag, outcome, race, refused
from gateway import S3


@pytest.mark.parametrize("sizes", [[0], [3], [8 * MIB, 100], [5 * MIB + 1, 5 * MIB + 4099, 1], [5 * MIB, 0]], ids=str)
def test_parts_become_one_object(any_bucket: Bucket, sizes: list[int]) -> None:
    bucket, parts = any_bucket, [data(size) for size in sizes]
    whole = b"".join(parts)
    answer = bucket.put_parts("k", *parts, ContentType="a/b", Metadata={"a": "1"}, Tagging="t=1")
    head, digests = bucket.head("k"), b"".join(digest("MD5", part) for part in parts)
    assert answer["ETag"] == head["ETag"] == f'"{digest("MD5", digests).hex()}-{len(parts)}"'
    assert (head["ContentType"], head["Metadata"], bucket.tags("k")) == ("a/b", {"a": "1"}, {"t": "1"})
    assert etag(bucket.read("k")) == etag(whole)
    for count in range(1, len(sizes)):
        border = sum(sizes[:count])
        assert bucket.read("k", Range=f"bytes={border - 2}-{border + 1}") == whole[border - 2 : border + 2]
    assert bucket.uploads() == []


def test_a_part_is_read_by_its_number(bucket: Bucket) -> None:
    bucket.put_parts("k", data(5 * MIB + 1), b"tail")
    head = bucket.head("k", PartNumber=1)
    assert (head["PartsCount"], head["ContentLength"]) == (2, 5 * MIB + 1)
    assert bucket.read("k", PartNumber=2) == b"tail"
    assert outcome(lambda: bucket.read("k", PartNumber=3)) in ("InvalidPart", "InvalidPartNumber")


def test_parts_arrive_in_any_order_at_any_gateway(bucket: Bucket, second_s3: S3) -> None:
    upload = Upload(bucket, "k")
    last = upload.part(10_000, b"tail")
    upload.part(50, b"left out")
    upload.bucket = Bucket(second_s3, bucket.name)
    first = upload.part(9, data(5 * MIB))
    assert bucket.listed("list_parts", "Parts", "PartNumber", MaxParts=2, **upload.names) == [9, 50, 10_000]
    assert bucket.listed("list_parts", "Parts", "Size", **upload.names) == [5 * MIB, 8, 4]
    assert bucket.keys() == []
    upload.complete(first, last)
    assert etag(bucket.read("k")) == etag(data(5 * MIB) + b"tail")


def test_the_last_entry_of_a_part_counts(bucket: Bucket) -> None:
    upload = Upload(bucket, "k")
    old, new = upload.part(1, b"old"), upload.part(1, b"new")
    assert bucket.listed("list_parts", "Parts", "ETag", **upload.names) == [etag(b"new")]
    upload.complete(old, new)
    assert bucket.read("k") == b"new"


def test_a_refused_completion_leaves_the_upload_open(bucket: Bucket) -> None:
    upload = Upload(bucket, "k")
    one, two, three = upload.part(1), upload.part(2), upload.part(3, data(5 * MIB))
    for parts, code in [
        ([one, two], "EntityTooSmall"),
        ([three, one], "InvalidPartOrder"),
        ([{**one, "ETag": etag(b"other")}], "InvalidPart"),
        ([{**one, "PartNumber": 4}], "InvalidPart"),
        ([], "MalformedXML"),
    ]:
        with refused(400, code):
            upload.complete(*parts)
    for number in (0, 10_001):
        with refused(400, "InvalidArgument"):
            upload.part(number)
    assert bucket.keys() == []
    upload.complete(upload.part(4))


def test_a_repeated_completion_writes_nothing(any_bucket: Bucket) -> None:
    upload = Upload(any_bucket, "k")
    part = upload.part(1)
    first = upload.complete(part)
    any_bucket.put("k", b"newer")
    again = upload.complete(part)
    assert (again["ETag"], again.get("VersionId")) == (first["ETag"], first.get("VersionId"))
    assert any_bucket.read("k") == b"newer"


def test_an_aborted_upload_is_gone(bucket: Bucket) -> None:
    upload = Upload(bucket, "k")
    part = upload.part(1)
    upload.abort()
    for call in (lambda: upload.part(2), lambda: upload.complete(part), lambda: bucket.list_parts(**upload.names)):
        assert outcome(call) == "NoSuchUpload"
    assert bucket.uploads() == bucket.keys() == []


def test_complete_and_abort_have_one_winner(bucket: Bucket) -> None:
    for key in map(str, range(15)):
        upload = Upload(bucket, key)
        complete, abort = race(partial(upload.complete, upload.part(1)), upload.abort)
        assert [complete, abort].count("OK") == 1
        assert outcome(partial(bucket.read, key)) == ("OK" if complete == "OK" else "NoSuchKey")


def test_uploads_are_listed_by_key(bucket: Bucket) -> None:
    keys = ["a", "a", "a-b", "a/b", "a/c", "b"]
    for key in reversed(keys):
        Upload(bucket, key)
    assert bucket.uploads() == bucket.uploads(MaxUploads=1) == keys
    assert bucket.uploads(Prefix="a/") == ["a/b", "a/c"]
    assert bucket.uploads(Delimiter="/") == ["a", "a", "a-b", "b"]
    assert bucket.listed("list_multipart_uploads", "CommonPrefixes", "Prefix", Delimiter="/") == ["a/"]
