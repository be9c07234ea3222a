"""Tests of `aws-chunked` bodies, and of uploads that are cut off."""

from __future__ import annotations

import re

import pytest
from buckets import Bucket, Upload
from checks import KIB, MIB, checksum, data, etag
from forms import form, signed_fields
from gateway import ADMIN, Gateway, Key
from raw_http import Request, cut_off, send
from signer import SIGNED_CHUNKS, SIGNED_TRAILER, UNSIGNED, UNSIGNED_TRAILER, Signer

CHUNKS = [b"x" * 0x2000, b"y" * 0x2000, b"tail"]
BODY = b"".join(CHUNKS)
each_payload = pytest.mark.parametrize("payload", [SIGNED_CHUNKS, SIGNED_TRAILER, UNSIGNED_TRAILER])


def chunked(
    signer: Signer, bucket: Bucket, payload: str, chunks: list[bytes] = CHUNKS, headers: dict[str, str] | None = None
) -> Request:
    trailer = "" if payload == SIGNED_CHUNKS else f"x-amz-checksum-crc32:{checksum('CRC32', b''.join(chunks))}"
    return signer.chunked(f"/{bucket.name}/k", chunks, payload, trailer, headers)


@each_payload
@pytest.mark.parametrize("sizes", [[], [1], [64 * KIB, 4 * MIB + 1, 7]], ids=["empty", "small", "large"])
def test_chunks_are_decoded(gateway: Gateway, signer: Signer, bucket: Bucket, payload: str, sizes: list[int]) -> None:
    chunks = [data(size) for size in sizes]
    assert send(gateway, chunked(signer, bucket, payload, chunks)).error == (200, "")
    assert etag(bucket.read("k")) == bucket.head("k")["ETag"] == etag(b"".join(chunks))
    assert "ContentEncoding" not in bucket.head("k")


@each_payload
def test_http_chunks_may_split_the_body_anywhere(
    gateway: Gateway, signer: Signer, bucket: Bucket, payload: str
) -> None:
    request = chunked(signer, bucket, payload, [b"\r\n0\r\n\r\n"])
    request.headers["transfer-encoding"] = "chunked"
    request.body = b"".join(b"1\r\n%c\r\n" % byte for byte in request.body) + b"0\r\n\r\n"
    assert send(gateway, request).error == (200, "")
    assert bucket.read("k") == b"\r\n0\r\n\r\n"


@pytest.mark.parametrize("encoding", ["aws-chunked,gzip", "gzip, aws-chunked"])
def test_other_content_encodings_stay(gateway: Gateway, signer: Signer, bucket: Bucket, encoding: str) -> None:
    assert send(gateway, chunked(signer, bucket, SIGNED_CHUNKS, headers={"content-encoding": encoding})).status == 200
    assert bucket.head("k")["ContentEncoding"] == "gzip"


def test_the_headers_of_the_encoding_need_no_signature(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    request = chunked(signer, bucket, UNSIGNED_TRAILER)
    request.headers.update(signer.request("PUT", request.target, payload=UNSIGNED_TRAILER).headers)
    assert send(gateway, request).error == (200, "")
    assert bucket.read("k") == BODY


@pytest.mark.parametrize("payload", [SIGNED_CHUNKS, SIGNED_TRAILER])
def test_every_signature_is_checked(gateway: Gateway, signer: Signer, bucket: Bucket, payload: str) -> None:
    request = chunked(signer, bucket, payload)
    bodies = [request.body.replace(found, b"0" * 64) for found in re.findall(rb"signature[=:](\w+)", request.body)]
    lines = request.body.split(b"\r\n")
    swapped = b"\r\n".join(lines[2:4] + lines[:2] + lines[4:])
    for body in (*bodies, swapped, request.body.replace(b"\ntail", b"\nfail")):
        request.body = body
        assert send(gateway, request).error == (403, "SignatureDoesNotMatch")
    assert bucket.keys() == []


@pytest.mark.parametrize("pattern", [rb";chunk-signature=\w+", rb"x-amz-trailer-signature:\w+\r\n"])
def test_signatures_cannot_be_left_out(gateway: Gateway, signer: Signer, bucket: Bucket, pattern: bytes) -> None:
    request = chunked(signer, bucket, SIGNED_TRAILER)
    request.body = re.sub(pattern, b"", request.body)
    assert send(gateway, request).status in (400, 403)
    assert bucket.keys() == []


def test_unsigned_chunks_need_a_signed_request(gateway: Gateway, bucket: Bucket) -> None:
    request = chunked(Signer(gateway, Key(ADMIN.id, "wrong")), bucket, UNSIGNED_TRAILER)
    assert send(gateway, request).error == (403, "SignatureDoesNotMatch")


def test_an_announced_trailer_must_arrive(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    request = chunked(signer, bucket, UNSIGNED_TRAILER)
    request.body = re.sub(rb"x-amz-checksum.*\n", b"", request.body)
    assert send(gateway, request).status == 400
    assert bucket.keys() == []


@each_payload
def test_the_last_chunk_must_arrive(gateway: Gateway, signer: Signer, bucket: Bucket, payload: str) -> None:
    # Content-Length matches each shortened body, so HTTP takes it for whole.
    for end in (b"xxx", b"xxx\r\n", b"yyy\r\n", b"\ntail", b"\ntail\r\n"):
        request = chunked(signer, bucket, payload)
        request.body = request.body[: request.body.index(end) + len(end)]
        assert send(gateway, request).status == 400, end
    assert bucket.keys() == []


@each_payload
def test_the_declared_length_must_match(gateway: Gateway, signer: Signer, bucket: Bucket, payload: str) -> None:
    for length in (0, len(CHUNKS[0]), len(BODY) - 1, len(BODY) + 1):
        request = chunked(signer, bucket, payload, headers={"x-amz-decoded-content-length": str(length)})
        assert send(gateway, request).status == 400, length
    assert bucket.keys() == []


def test_a_malformed_chunk_size_is_refused(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    for size in (b"", b"-1", b"zz", b"1fff", b"f" * 16, b"1" + b"0" * 12 + b"2000", b"1" * 100 * KIB):
        request = chunked(signer, bucket, UNSIGNED_TRAILER)
        request.body = request.body.replace(b"2000", size, 1)
        assert send(gateway, request).status == 400, size[:20]
    assert bucket.keys() == []


@pytest.mark.parametrize("size", [20 * KIB, 5 * MIB])
def test_an_upload_that_is_cut_off_changes_nothing(
    gateway: Gateway, signer: Signer, any_bucket: Bucket, size: int
) -> None:
    bucket, body = any_bucket, data(size)
    bucket.put("k", b"old")
    upload = Upload(bucket, "k")
    part = f"k?partNumber=1&uploadId={upload.names['UploadId']}"
    requests = [signer.request("PUT", f"/{bucket.name}/{key}", body, payload=UNSIGNED) for key in ("k", "new", part)]
    requests += [chunked(signer, bucket, payload, [body]) for payload in (SIGNED_CHUNKS, UNSIGNED_TRAILER)]
    for request in (*requests, form(gateway, bucket, signed_fields(bucket, "k"), body)):
        for length in (0, -10):
            cut_off(gateway, request, length)
    assert bucket.read("k") == b"old"
    assert len(bucket.versions()) == 1
    assert "Parts" not in bucket.list_parts(**upload.names)
