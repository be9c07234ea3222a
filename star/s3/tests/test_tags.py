"""Tests of the tags of objects and buckets."""

from __future__ import annotations

from functools import partial

import pytest
from buckets import Bucket, tag_set
from checks import MIB, data, etag, outcome, race, refused


@pytest.mark.parametrize("size", [10, 5 * MIB])
def test_tags_change_without_the_object(any_bucket: Bucket, size: int) -> None:
    bucket = any_bucket
    written = bucket.put("k", data(size), Tagging="a%20b=c%2Bd&empty=", Metadata={"a": "1"})
    assert bucket.tags("k") == {"a b": "c+d", "empty": ""}
    assert bucket.head("k")["ResponseMetadata"]["HTTPHeaders"]["x-amz-tagging-count"] == "2"
    before = bucket.list_object_versions()["Versions"]
    bucket.put_object_tagging(Key="k", Tagging=tag_set(new="é"))
    assert bucket.tags("k") == {"new": "é"}
    bucket.delete_object_tagging(Key="k")
    assert bucket.tags("k") == {}
    assert bucket.list_object_versions()["Versions"] == before
    assert etag(bucket.read("k")) == written["ETag"] and bucket.head("k")["Metadata"] == {"a": "1"}


def test_limits(bucket: Bucket) -> None:
    bucket.put("k", Metadata={"a": "x" * 2000})
    largest = {str(number) * 128: "/" * 256 for number in range(10)}
    bucket.put_object_tagging(Key="k", Tagging=tag_set(**largest))
    twice = {"TagSet": tag_set(a="1")["TagSet"] * 2}
    for tags in (tag_set(a="1", **largest), tag_set(**{"k" * 129: ""}), tag_set(a="v" * 257), twice):
        with refused(400, "InvalidTag", "BadRequest"):
            bucket.put_object_tagging(Key="k", Tagging=tags)
    assert bucket.tags("k") == largest


def test_tagging_does_not_undo_a_concurrent_write(any_bucket: Bucket) -> None:
    tag = partial(any_bucket.put_object_tagging, Key="k", Tagging=tag_set(a="1"))
    assert outcome(tag) == "NoSuchKey"
    any_bucket.put("k")
    for seed in range(15):
        assert race(partial(any_bucket.put, "k", data(10, seed)), tag) == ["OK", "OK"]
        assert any_bucket.read("k") == data(10, seed)


def test_bucket_tags(bucket: Bucket) -> None:
    bucket.put_bucket_tagging(Tagging=tag_set(a="1"))
    assert bucket.get_bucket_tagging()["TagSet"] == [{"Key": "a", "Value": "1"}]
    bucket.delete_bucket_tagging()
    with refused(404, "NoSuchTagSet"):
        bucket.get_bucket_tagging()
