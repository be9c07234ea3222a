"""Tests of Content-MD5 and of the checksums of current SDKs."""

from __future__ import annotations

import pytest
from buckets import Bucket, Upload
from checks import ALGORITHMS, MIB, checksum, data, digest, refused
from gateway import Gateway
from raw_http import Response, send
from signer import SIGNED_TRAILER, UNSIGNED, UNSIGNED_TRAILER, Signer


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("payload", [UNSIGNED, SIGNED_TRAILER, UNSIGNED_TRAILER])
def test_a_checksum_is_verified_and_kept(
    gateway: Gateway, signer: Signer, bucket: Bucket, algorithm: str, payload: str
) -> None:
    path, name, body = f"/{bucket.name}/k", f"x-amz-checksum-{algorithm.lower()}", data(1000)

    def put(value: str) -> Response:
        if payload == UNSIGNED:
            return send(gateway, signer.request("PUT", path, body, {name: value}, payload))
        return send(gateway, signer.chunked(path, [body], payload, f"{name}:{value}"))

    assert put(checksum(algorithm, b"other")).error == (400, "BadDigest")
    assert put("?").status == 400
    assert bucket.keys() == []
    good = checksum(algorithm, body)
    assert put(good).headers[name] == good
    assert bucket.head("k", ChecksumMode="ENABLED")[f"Checksum{algorithm}"] == good
    assert f"Checksum{algorithm}" not in bucket.head("k")
    assert f"Checksum{algorithm}" not in bucket.get_object(Key="k", ChecksumMode="ENABLED", Range="bytes=0-1")


@pytest.mark.parametrize("size", [10, 5 * MIB])
def test_content_md5_is_verified(bucket: Bucket, size: int) -> None:
    bucket.put("k", ContentMD5=checksum("MD5", b"data"))
    with refused(400, "BadDigest"):
        bucket.put("k", data(size), ContentMD5=checksum("MD5", b"data"))
    with refused(400, "InvalidDigest"):
        bucket.put("k", ContentMD5="short")
    assert bucket.read("k") == b"data"


def test_a_composite_checksum_covers_the_checksums_of_the_parts(bucket: Bucket) -> None:
    bodies, upload = [data(5 * MIB), b"tail"], Upload(bucket, "k", ChecksumAlgorithm="SHA256")
    first, second = (upload.part(number, body, "SHA256") for number, body in enumerate(bodies, 1))
    with refused(400):
        upload.complete(first, {**second, "ChecksumSHA256": first["ChecksumSHA256"]})
    expected = checksum("SHA256", b"".join(digest("SHA256", body) for body in bodies)) + "-2"
    assert upload.complete(first, second)["ChecksumSHA256"] == expected
    head = bucket.head("k", ChecksumMode="ENABLED")
    assert (head["ChecksumSHA256"], head["ChecksumType"]) == (expected, "COMPOSITE")


def test_a_full_object_checksum_covers_all_bytes(bucket: Bucket) -> None:
    bodies = [data(5 * MIB + 1), b"tail"]
    upload = Upload(bucket, "k", ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT")
    parts = [upload.part(number, body, "CRC32") for number, body in enumerate(bodies, 1)]
    with refused(400, "BadDigest"):
        upload.complete(*parts, ChecksumCRC32=checksum("CRC32", b"other"), ChecksumType="FULL_OBJECT")
    expected = checksum("CRC32", b"".join(bodies))
    upload.complete(*parts, ChecksumCRC32=expected, ChecksumType="FULL_OBJECT")
    head = bucket.head("k", ChecksumMode="ENABLED")
    assert (head["ChecksumCRC32"], head["ChecksumType"]) == (expected, "FULL_OBJECT")


def test_a_copy_keeps_or_changes_the_algorithm(bucket: Bucket) -> None:
    bucket.put("k", ChecksumAlgorithm="SHA1")
    bucket.copy_object(Key="SHA1", CopySource=bucket.source("k"))
    bucket.copy_object(Key="SHA256", CopySource=bucket.source("k"), ChecksumAlgorithm="SHA256")
    for name in ("SHA1", "SHA256"):
        assert bucket.head(name, ChecksumMode="ENABLED")[f"Checksum{name}"] == checksum(name, b"data")
