"""Tests of ListObjects in both versions."""

from __future__ import annotations

from typing import Any

import pytest
from buckets import Bucket
from checks import etag
from gateway import S3, Gateway
from raw_http import send
from signer import Signer

KEYS = ["a", "a-b", "a/", "a//b", "a/b", "a/b/c", "a/b/d", "a0", "b c/d+e", "b--c--d", "é/f"]
each_method = pytest.mark.parametrize("method", ["list_objects", "list_objects_v2"])


@pytest.fixture(scope="module", params=["plain", "versioned"])
def filled(request: pytest.FixtureRequest, s3: S3) -> Bucket:
    bucket = Bucket.create(s3) if request.param == "plain" else Bucket.create(s3).set_versioning()
    for key in KEYS:
        bucket.put(key)
    for key in ("a/a", "deleted/k", "ü"):
        bucket.put(key)
        bucket.delete(key)
    return bucket


def entries(page: dict[str, Any]) -> list[str]:
    keys = [entry["Key"] for entry in page.get("Contents", [])]
    return sorted(keys + [entry["Prefix"] for entry in page.get("CommonPrefixes", [])])


@each_method
@pytest.mark.parametrize("delimiter", ["", "/", "--", "t"])
def test_prefixes_delimiters_and_pages(filled: Bucket, method: str, delimiter: str) -> None:
    for prefix in ("", "a", "a/", "b c/", "none"):
        rests = [key[len(prefix) :] for key in KEYS if key.startswith(prefix)]
        expected = sorted({prefix + ("".join(rest.partition(delimiter)[:2]) if delimiter else rest) for rest in rests})
        for size in (1, 3, 1000):
            pages = [entries(page) for page in filled.pages(method, Prefix=prefix, Delimiter=delimiter, MaxKeys=size)]
            assert sum(pages, []) == expected, (prefix, size)
            assert max(map(len, pages)) <= size


def test_a_list_starts_after_any_text(filled: Bucket) -> None:
    for start in ("0", "a/b", "a/bb", "ÿ"):
        for prefix in ("", "a/", "b"):
            expected = [key for key in KEYS if key > start and key.startswith(prefix)]
            assert entries(filled.list_objects(Marker=start, Prefix=prefix)) == expected
            assert filled.keys(StartAfter=start, Prefix=prefix, MaxKeys=4) == expected


def test_the_fields_of_a_page(filled: Bucket) -> None:
    page = filled.list_objects_v2(Delimiter="/", MaxKeys=3)
    assert (page["Name"], page["KeyCount"], page["MaxKeys"], page["IsTruncated"]) == (filled.name, 3, 3, True)
    first = page["Contents"][0]
    assert (first["Size"], first["ETag"], first["StorageClass"]) == (4, etag(b"data"), "STANDARD")
    assert first["LastModified"].replace(microsecond=0) == filled.head("a")["LastModified"]
    assert entries(filled.list_objects_v2(MaxKeys=0)) == []


@each_method
def test_a_page_has_at_most_1000_keys(gateway: Gateway, bucket: Bucket, method: str) -> None:
    gateway.native().set_many({f"{bucket.name}/{number}": b"" for number in range(1001)})
    assert [len(page["Contents"]) for page in bucket.pages(method, MaxKeys=5000)] == [1000, 1]


def test_keys_are_url_encoded_only_on_request(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    bucket.put("a&+é")
    assert "<Key>a&amp;+é</Key>".encode() in send(gateway, signer.request("GET", f"/{bucket.name}")).body
    assert b"<Key>a%26%2B%C3%A9</Key>" in send(gateway, signer.request("GET", f"/{bucket.name}?encoding-type=url")).body


@pytest.mark.parametrize("query", ["max-keys=-1", "max-keys=x", "encoding-type=x"])
def test_invalid_arguments(gateway: Gateway, signer: Signer, bucket: Bucket, query: str) -> None:
    assert send(gateway, signer.request("GET", f"/{bucket.name}?{query}")).error == (400, "InvalidArgument")


def test_another_gateway_lists_each_change_at_once(any_bucket: Bucket, second_s3: S3) -> None:
    other = Bucket(second_s3, any_bucket.name)
    for key in "abcde":
        any_bucket.put(key)
        assert other.keys() == [key]
        other.delete(key)
        assert any_bucket.keys() == []
