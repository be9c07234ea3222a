"""Tests of buckets that the Host header names. No test resolves these names."""

from __future__ import annotations

import pytest
from buckets import Bucket
from gateway import S3, Gateway, unique_name
from raw_http import fetch, send
from signer import Signer


@pytest.mark.parametrize("suffix", ["", ".with.dots"])
def test_the_host_names_the_bucket(gateway: Gateway, signer: Signer, s3: S3, suffix: str) -> None:
    bucket = Bucket(s3, unique_name() + suffix)
    signer.host = f"{bucket.name}.localhost:{gateway.port}"
    assert send(gateway, signer.request("PUT", "/")).status == 200
    assert send(gateway, signer.request("PUT", "/folder/k", b"data")).status == 200
    assert bucket.read("folder/k") == b"data"
    assert b"<Key>folder/k</Key>" in send(gateway, signer.request("GET", "/?list-type=2")).body
    assert fetch(gateway, signer.url("GET", "/folder/k"), headers={"host": signer.host}).body == b"data"


def test_v2_signs_the_bucket_of_the_host(gateway: Gateway, signer: Signer, bucket: Bucket, versioned: Bucket) -> None:
    headers = signer.request_v2("PUT", f"/{bucket.name}/k").headers
    for name, status in [(bucket.name, 200), (versioned.name, 403)]:
        assert fetch(gateway, "/k", "PUT", headers={**headers, "host": f"{name}.localhost"}).status == status


def test_other_hosts_use_path_style(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k")
    with gateway.another("--domain", "s3.test") as second:
        signer = Signer(second)
        assert send(second, signer.request("GET", "/k", headers={"host": f"{bucket.name}.s3.test"})).body == b"data"
        for host in ("s3.test", "not-s3.test", "a.other.test", "localhost", "[::1]:9000"):
            assert send(second, signer.request("GET", f"/{bucket.name}/k", headers={"host": host})).body == b"data"
