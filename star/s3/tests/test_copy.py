"""Tests of CopyObject and UploadPartCopy."""

from __future__ import annotations

from functools import partial

import pytest
from buckets import Bucket, Upload
from checks import MIB, data, etag, from_now, outcome, refused
from gateway import S3


@pytest.mark.parametrize("size", [0, 10, 5 * MIB])
def test_a_copy_outlasts_its_source(s3: S3, any_bucket: Bucket, size: int) -> None:
    source, body = Bucket.create(s3), data(size)
    source.put("k", body, ContentType="a/b", Metadata={"a": "1"}, Tagging="t=1")
    answer = any_bucket.copy_object(Key="copy", CopySource=source.source("k"), Metadata={"ignored": "1"})
    source.delete("k")
    assert answer["CopyObjectResult"]["ETag"] == etag(any_bucket.read("copy")) == etag(body)
    head = any_bucket.head("copy")
    assert (head["ContentType"], head["Metadata"], any_bucket.tags("copy")) == ("a/b", {"a": "1"}, {"t": "1"})


def test_metadata_and_tags_are_replaced_separately(bucket: Bucket) -> None:
    bucket.put("k", Metadata={"old": "1"}, Tagging="old=1")
    copy = partial(bucket.copy_object, Key="copy", CopySource=bucket.source("k"))
    copy(MetadataDirective="REPLACE", Metadata={"new": "1"})
    assert (bucket.head("copy")["Metadata"], bucket.tags("copy")) == ({"new": "1"}, {"old": "1"})
    copy(TaggingDirective="REPLACE", Tagging="new=1")
    assert (bucket.head("copy")["Metadata"], bucket.tags("copy")) == ({"old": "1"}, {"new": "1"})


def test_a_copy_onto_itself_must_change_something(bucket: Bucket) -> None:
    written = bucket.put("k", data(5 * MIB))
    with refused(400, "InvalidRequest"):
        bucket.copy_object(Key="k", CopySource=bucket.source("k"))
    bucket.copy_object(Key="k", CopySource=bucket.source("k"), MetadataDirective="REPLACE", ContentType="a/b")
    assert bucket.head("k")["ContentType"] == "a/b" and etag(bucket.read("k")) == written["ETag"]


def test_the_source_must_exist_and_meet_the_conditions(bucket: Bucket) -> None:
    copy = partial(bucket.copy_object, Key="copy", CopySource=bucket.source("k"))
    with refused(404, "NoSuchBucket"):
        copy(CopySource="absent/k")
    with refused(404, "NoSuchKey"):
        copy()
    tag = bucket.put("k")["ETag"]
    for name, value in {
        "Match": etag(b"other"),
        "NoneMatch": tag,
        "ModifiedSince": bucket.head("k")["LastModified"],
        "UnmodifiedSince": from_now(days=-1),
    }.items():
        with refused(412, "PreconditionFailed"):
            copy(**{f"CopySourceIf{name}": value})
    assert bucket.keys() == ["k"]
    copy(CopySourceIfMatch=tag)


def test_parts_are_copied_from_ranges(bucket: Bucket) -> None:
    body = data(6 * MIB)
    bucket.put("k", body)
    upload = Upload(bucket, "copy")
    copy = partial(bucket.upload_part_copy, CopySource=bucket.source("k"), **upload.names)
    first = copy(PartNumber=1)["CopyPartResult"]["ETag"]
    second = copy(PartNumber=2, CopySourceRange=f"bytes=3-{5 * MIB}")["CopyPartResult"]["ETag"]
    for text in (f"bytes=0-{6 * MIB}", "bytes=2-1", "0-1"):
        assert outcome(partial(copy, PartNumber=3, CopySourceRange=text)) in ("InvalidArgument", "InvalidRange")
    upload.complete({"PartNumber": 1, "ETag": first}, {"PartNumber": 2, "ETag": second})
    assert etag(bucket.read("copy")) == etag(body + body[3 : 5 * MIB + 1])
