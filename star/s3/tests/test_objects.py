"""Tests of writing, reading and deleting objects."""

from __future__ import annotations

import re

import pytest
from buckets import Bucket
from checks import KIB, MIB, checksum, data, etag, from_now, refused
from gateway import Gateway
from raw_http import send
from signer import Signer

ODD_KEYS = [" ", " a ", "a+b", "a%2Fb", "%", "a?b#c", "&<>\"'", "/", "/a", "a//b", "a/", "a", ".", "..", "a/../b"]
ODD_KEYS += ["a\\b", "a\tb\nc\rd", "\u00e9", "e\u0301", "\uff5e", "\U0001f31f", "\U0010ffff", "~*=;:@", ".s3/buckets/a"]


@pytest.mark.parametrize("size", [0, 1, 4 * KIB, 4 * MIB, 4 * MIB + 1])
def test_put_get_and_delete(any_bucket: Bucket, size: int) -> None:
    bucket, body = any_bucket, data(size)
    assert bucket.put("k", body)["ETag"] == etag(bucket.read("k")) == etag(body)
    head = bucket.head("k")
    assert (head["ContentLength"], head["ETag"], head["AcceptRanges"]) == (size, etag(body), "bytes")
    assert from_now(hours=-1) < head["LastModified"] < from_now(minutes=1)
    for _ in range(2):
        assert bucket.delete("k")["ResponseMetadata"]["HTTPStatusCode"] == 204
        with refused(404, "NoSuchKey"):
            bucket.read("k")


def test_headers_are_stored_and_replaced(any_bucket: Bucket) -> None:
    headers = {
        "CacheControl": "max-age=60",
        "ContentDisposition": 'attachment; filename="a"',
        "ContentEncoding": "gzip",
        "ContentLanguage": "de",
        "ContentType": "text/plain; charset=utf-8",
        "Expires": from_now(days=-1),
        "Metadata": {"color": "Dark Red", "etag": "mine", "empty": ""},
    }
    any_bucket.put("k", b"data", **headers)
    for answer in (any_bucket.head("k"), any_bucket.get_object(Key="k")):
        assert {name: answer.get(name) for name in headers} == headers
        assert answer["ETag"] == etag(b"data")
    any_bucket.put("k")
    head = any_bucket.head("k")
    assert head["Metadata"] == {} and "CacheControl" not in head and head["ContentType"].endswith("/octet-stream")


def test_odd_keys_are_kept_exactly(any_bucket: Bucket) -> None:
    bucket = any_bucket
    for key in ODD_KEYS:
        bucket.put(key, key.encode())
    for method, element in [
        ("list_objects", "Contents"),
        ("list_objects_v2", "Contents"),
        ("list_object_versions", "Versions"),
    ]:
        assert bucket.listed(method, element, "Key", MaxKeys=1) == sorted(ODD_KEYS), method
    for key in ODD_KEYS:
        bucket.copy_object(Key="copy", CopySource=bucket.source(key))
        assert bucket.read(key) == bucket.read("copy") == key.encode()
    answer = bucket.delete_objects(Delete={"Objects": [{"Key": key} for key in ODD_KEYS]})
    assert sorted(entry["Key"] for entry in answer["Deleted"]) == sorted(ODD_KEYS)
    assert bucket.keys() == ["copy"]


def test_a_key_must_be_utf8(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    assert send(gateway, signer.request("PUT", f"/{bucket.name}/%FF")).status == 400


def test_a_quiet_delete_reports_only_errors(bucket: Bucket) -> None:
    bucket.put("k")
    answer = bucket.delete_objects(Delete={"Objects": [{"Key": "k"}, {"Key": "absent"}], "Quiet": True})
    assert "Deleted" not in answer and "Errors" not in answer and bucket.keys() == []


def test_attributes(bucket: Bucket) -> None:
    bucket.put("k")
    answer = bucket.get_object_attributes(Key="k", ObjectAttributes=["ETag", "ObjectSize", "Checksum"])
    assert (answer["ETag"], answer["ObjectSize"]) == (etag(b"data").strip('"'), 4)
    assert answer["Checksum"]["ChecksumCRC32"] == checksum("CRC32", b"data")


def test_a_download_outlasts_an_overwrite(bucket: Bucket) -> None:
    body = data(24 * MIB)
    bucket.put("k", body)
    stream = bucket.get_object(Key="k")["Body"]
    bucket.put("k", b"new")
    assert etag(stream.read()) == etag(body)


def test_a_fast_etag_does_not_look_like_md5(gateway: Gateway, bucket: Bucket) -> None:
    with gateway.another("--etag", "fast") as second:
        fast = Bucket(second.client(), bucket.name)
        first = fast.put("k", b"one")["ETag"]
        assert re.fullmatch(r'"[0-9a-f]{32}-1"', first) and bucket.head("k")["ETag"] == first
        assert fast.put("k", b"two", IfMatch=first)["ETag"] != first
        with refused(400, "BadDigest"):
            fast.put("k", ContentMD5=checksum("MD5", b"other"))
        assert fast.put_parts("k", b"part")["ETag"] == bucket.head("k")["ETag"]
