"""Tests of `--trim-leading-slashes`."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest
from buckets import Bucket, Upload
from checks import outcome, refused
from forms import form, signed_fields
from gateway import S3, Gateway
from policies import set_policy, statement
from raw_http import fetch, send
from signer import Signer


@pytest.fixture(scope="module")
def trimming(gateway: Gateway) -> Iterator[Gateway]:
    with gateway.another("--trim-leading-slashes") as second:
        yield second


@pytest.fixture(scope="module")
def trimming_s3(trimming: Gateway) -> S3:
    return trimming.client()


@pytest.fixture
def trimmed(trimming_s3: S3, bucket: Bucket) -> Bucket:
    """`bucket` through the gateway that trims."""
    return Bucket(trimming_s3, bucket.name)


def test_only_the_flag_trims(bucket: Bucket, trimmed: Bucket) -> None:
    bucket.put("/kept")
    for key in ("/a", "///b//c", "/folder//", "inner//slashes"):
        trimmed.put(key, key.encode())
        assert trimmed.read(key) == key.encode()
    assert bucket.keys() == trimmed.keys() == ["/kept", "a", "b/c", "folder/", "inner//slashes"]
    assert trimmed.keys(Prefix="/a") == []
    assert trimmed.keys(Prefix="a", StartAfter="/b") == ["a"]


def test_every_key_of_a_request_is_trimmed(trimming: Gateway, bucket: Bucket, trimmed: Bucket) -> None:
    trimmed.put_parts("/a", b"data")
    trimmed.copy_object(Key="/copy", CopySource=bucket.source("/a"))
    upload = Upload(trimmed, "/parts")
    assert (trimmed.uploads(Prefix="/parts"), trimmed.uploads(Prefix="/")) == (["parts"], [])
    part = trimmed.upload_part_copy(PartNumber=1, CopySource=bucket.source("/a"), **upload.names)
    upload.complete({"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]})
    assert send(trimming, form(trimming, bucket, signed_fields(trimmed, "/${filename}"))).status == 204
    assert bucket.keys() == ["a", "copy", "parts", "photo.jpg"]
    for version in ("s3", "s3v4"):
        client = trimming.client(signature_version=version)
        url = client.generate_presigned_url("get_object", {"Bucket": bucket.name, "Key": "/a"})
        assert fetch(trimming, url).body == b"data"
        assert fetch(trimming, url.replace("//a?", "/a?")).error == (403, "SignatureDoesNotMatch")
    assert fetch(trimming, Signer(trimming).url("GET", f"/{bucket.name}/%2Fa")).body == b"data"
    trimmed.delete("/a")
    answer = trimmed.delete_objects(Delete={"Objects": [{"Key": key} for key in ("/copy", "copy", "//parts")]})
    assert len(answer["Deleted"]) == 3
    assert bucket.keys() == ["photo.jpg"]


def test_policies_see_the_trimmed_key(trimming: Gateway, bucket: Bucket, trimmed: Bucket) -> None:
    name = bucket.name
    for key in ("secret/k", "public/k"):
        bucket.put(key)
    of_public = {"StringLike": {"s3:x-amz-copy-source": f"{name}/public/*"}}
    set_policy(
        bucket,
        statement("Allow", "GetObject", f"{name}/public/*"),
        statement("Deny", "GetObject PutObject DeleteObject", f"{name}/secret/*"),
        statement("Deny", "PutObject", f"{name}/*", Condition=of_public),
    )
    assert fetch(trimming, f"/{name}//public/k").body == b"data"
    for source in ("/secret/k", "/public/k"):
        with refused(403, "AccessDenied"):
            trimmed.copy_object(Key="copy", CopySource=bucket.source(source))
    for call in (trimmed.read, trimmed.put, trimmed.delete, trimmed.delete_in_batch):
        assert outcome(partial(call, "/secret/k")) == "AccessDenied"
    assert send(trimming, form(trimming, bucket, signed_fields(trimmed, "/secret/new"))).status == 403
    assert bucket.keys() == ["public/k", "secret/k"]


def test_a_key_of_slashes_is_not_the_bucket(trimming: Gateway, bucket: Bucket, trimmed: Bucket) -> None:
    signer, invalid = Signer(trimming), (400, "InvalidArgument")
    for method in ("DELETE", "GET", "PUT", "POST"):
        for key in ("/", "//", "%2F", "/?tagging"):
            assert send(trimming, signer.request(method, f"/{bucket.name}/{key}")).error == invalid
        in_host = {"host": f"{bucket.name}.localhost"}
        assert send(trimming, signer.request(method, "//", headers=in_host)).error == invalid
    assert outcome(partial(trimmed.delete_in_batch, "/")) == "InvalidArgument"
    assert send(trimming, form(trimming, bucket, signed_fields(trimmed, "/"))).error == invalid
    assert bucket.keys() == []
