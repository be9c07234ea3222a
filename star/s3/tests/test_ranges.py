"""Tests of the Range header."""

from __future__ import annotations

import pytest
from buckets import Bucket
from checks import MIB, data, etag, refused


@pytest.mark.parametrize("size", [100, 8 * MIB])
def test_ranges(any_bucket: Bucket, size: int) -> None:
    body, middle, end = data(size), size // 2, size - 1
    any_bucket.put("k", body)
    for text, first, last in [
        ("0-0", 0, 0),
        (f"{middle - 3}-{middle + 3}", middle - 3, middle + 3),
        (f"{middle}-", middle, end),
        (f"{end}-{2 * size}", end, end),
        ("-7", size - 7, end),
        (f"-{2 * size}", 0, end),
    ]:
        answer = any_bucket.get_object(Key="k", Range=f"bytes={text}")
        assert answer["ResponseMetadata"]["HTTPStatusCode"] == 206
        assert answer["ContentRange"] == f"bytes {first}-{last}/{size}"
        assert etag(answer["Body"].read()) == etag(body[first : last + 1])
    assert any_bucket.head("k", Range="bytes=1-3")["ContentLength"] == 3


@pytest.mark.parametrize(("body", "text"), [(b"data", "4-"), (b"data", "9-12"), (b"data", "-0"), (b"", "0-0")])
def test_a_range_outside_the_object_is_refused(bucket: Bucket, body: bytes, text: str) -> None:
    bucket.put("k", body)
    with refused(416, "InvalidRange"):
        bucket.read("k", Range=f"bytes={text}")


@pytest.mark.parametrize("text", ["bytes=2-1", "bytes=a-b", "lines=0-1", "bytes=0-0,2-2"])
def test_an_invalid_or_multiple_range_is_ignored(bucket: Bucket, text: str) -> None:
    bucket.put("k")
    assert bucket.read("k", Range=text) == b"data"
