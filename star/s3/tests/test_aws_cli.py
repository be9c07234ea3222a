"""Tests with the AWS CLI."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from buckets import Bucket
from checks import MIB, data, etag, outcome
from gateway import Gateway
from raw_http import fetch

pytestmark = pytest.mark.extended


def files(directory: Path) -> dict[str, str]:
    return {
        str(path.relative_to(directory)): etag(path.read_bytes()) for path in directory.rglob("*") if path.is_file()
    }


def test_cp_of_a_large_file(gateway: Gateway, bucket: Bucket, tmp_path: Path) -> None:
    (tmp_path / "up").write_bytes(data(9 * MIB))
    gateway.aws("s3", "cp", tmp_path / "up", f"s3://{bucket.name}/a")
    gateway.aws("s3", "mv", f"s3://{bucket.name}/a", f"s3://{bucket.name}/b")
    gateway.aws("s3", "cp", f"s3://{bucket.name}/b", tmp_path / "down")
    assert files(tmp_path)["down"] == files(tmp_path)["up"] and bucket.keys() == ["b"]


def test_sync_with_empty_files(gateway: Gateway, bucket: Bucket, tmp_path: Path) -> None:
    up, down, url = tmp_path / "up", tmp_path / "down", f"s3://{bucket.name}"
    (up / "a folder").mkdir(parents=True)
    # There are more files than connections, so requests follow an empty file on its connection.
    for number in range(30):
        path = up / "a folder" / f"{number}+%.txt"
        path.write_bytes(data(number % 2 * 100, number))
        os.utime(path, (1e9, 1e9))
    bucket.put("stale")
    gateway.aws("s3", "sync", "--delete", up, url)
    assert gateway.aws("s3", "sync", up, url) == ""
    gateway.aws("s3", "sync", url, down)
    assert files(down) == files(up)
    gateway.aws("s3", "rb", "--force", url)
    assert outcome(bucket.keys) == "NoSuchBucket"


def test_presign(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("a b")
    assert fetch(gateway, gateway.aws("s3", "presign", f"s3://{bucket.name}/a b").strip()).body == b"data"
