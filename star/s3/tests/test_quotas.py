"""Tests of quotas."""

from __future__ import annotations

import json
import random
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from buckets import Bucket, Upload
from checks import KIB, MIB, data, outcome, race, refused
from gateway import S3, Gateway, single
from raw_http import Connection, send
from signer import Signer
from times import wait_until


def quota(gateway: Gateway, bucket: Bucket, *flags: str) -> dict[str, dict[str, int]]:
    return dict(json.loads(gateway.star("s3", "quota", bucket.name, "--json", *flags)))


def usage(gateway: Gateway, bucket: Bucket, operation: str) -> bytes:
    """Returns the usage that the gateway has counted for `quota`, and that it finds by a scan for `usage`."""
    body = send(gateway, Signer(gateway).request("GET", f"/{bucket.name}?{operation}")).body
    return body[body.rindex(b"<Bytes>") : body.rindex(b"</Objects>")]


def test_bytes(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    bucket.put("old", data(60 * KIB))
    assert quota(gateway, bucket, "--bytes", "100KiB")["usage"] == {"bytes": 60 * KIB, "objects": 1}
    bucket.put("new", data(40 * KIB))
    upload = Upload(bucket, "more")
    for write in (partial(bucket.put, "more"), partial(upload.part, 1), partial(bucket.put, "new", data(41 * KIB))):
        with refused(403, "QuotaExceeded"):
            write()
    assert outcome(lambda: bucket.copy_object(Key="more", CopySource=bucket.source("new"))) == "QuotaExceeded"
    with Connection(gateway) as connection:
        connection.write(signer.request("PUT", f"/{bucket.name}/more", data(MIB), {"expect": "100-continue"}).head())
        assert connection.response().error == (403, "QuotaExceeded")
    bucket.put("new", data(40 * KIB, seed=1))
    bucket.delete("old")
    upload.complete(upload.part(1, data(60 * KIB)))
    assert bucket.keys() == ["more", "new"]
    assert quota(gateway, bucket, "--clear")["quota"] is None
    bucket.put("beyond")


def test_versions_count_and_delete_markers_do_not(gateway: Gateway, versioned: Bucket) -> None:
    quota(gateway, versioned, "--objects", "2")
    first, _ = versioned.put("k"), versioned.put("k")
    versioned.delete("k")
    assert outcome(lambda: versioned.put("k")) == "QuotaExceeded"
    versioned.delete("k", VersionId=first["VersionId"])
    versioned.put("k")


def test_the_count_agrees_with_a_scan(gateway: Gateway, bucket: Bucket) -> None:
    quota(gateway, bucket, "--bytes", "1GiB")
    choose = random.Random(1)
    for status in (None, "Enabled", "Suspended"):
        if status:
            bucket.set_versioning(status)
        for _ in range(40):
            key, body = choose.choice("abcd"), data(choose.randrange(1000))
            kind = choose.choice(["delete", "delete version", "parts", "abort", "abandon", "put", "put"])
            if kind == "delete":
                bucket.delete(key)
            elif kind == "delete version":
                bucket.delete(key, VersionId=choose.choice(bucket.versions(Prefix=key) or ["null"]))
            elif kind == "parts":
                bucket.put_parts(key, body)
            elif kind == "put":
                bucket.put(key, body)
            else:
                upload = Upload(bucket, key)
                for number in (1, 1, 2):
                    upload.part(number, body)
                if kind == "abort":
                    upload.abort()
        assert usage(gateway, bucket, "quota") == usage(gateway, bucket, "usage")


@pytest.mark.usefixtures("unguarded")
def test_gateways_and_native_writes_count_together(gateway: Gateway, second_s3: S3, bucket: Bucket) -> None:
    quota(gateway, bucket, "--objects", "3")
    bucket.put("a")
    Bucket(second_s3, bucket.name).put("b")
    wait_until(lambda: usage(gateway, bucket, "quota").endswith(b">2"))
    with gateway.native() as native:
        native.set(f"{bucket.name}/c", b"data")
    assert quota(gateway, bucket, "--bytes", "1MiB")["usage"] == {"bytes": 12, "objects": 3}
    for client in (bucket.s3, second_s3):
        assert outcome(partial(Bucket(client, bucket.name).put, "d")) == "QuotaExceeded"


def accepted_at_once(gateway: Gateway) -> int:
    """Returns how many of 24 concurrent writes a bucket takes whose quota is 3 objects."""
    bucket = Bucket.create(gateway.client(max_pool_connections=24)).set_versioning()
    quota(gateway, bucket, "--objects", "3")
    return race(*(partial(bucket.put, str(number)) for number in range(24))).count("OK")


def test_one_gateway_never_exceeds_a_quota(gateway: Gateway) -> None:
    assert accepted_at_once(gateway) == 3


def test_that_check_finds_a_planted_bug(tmp_path: Path) -> None:
    with single(tmp_path, "--data", "data", STAR_PLANTED_BUG="quota-ignores-writes-in-flight") as gateway:
        wait_until(lambda: accepted_at_once(gateway) > 3)


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("unguarded")
def test_a_periodic_scan_finds_native_writes(gateway: Gateway, bucket: Bucket) -> None:
    quota(gateway, bucket, "--objects", "1")
    with gateway.native() as native:
        native.set(f"{bucket.name}/k", b"data")
    wait_until(lambda: quota(gateway, bucket)["usage"]["objects"] == 1, seconds=300)


def test_a_deleted_bucket_leaves_no_usage(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    """Setting a quota writes the usage after a pause, in which the bucket is deleted."""
    request = signer.request("PUT", f"/{bucket.name}?quota", b"<Quota><Objects>7777</Objects></Quota>")
    with ThreadPoolExecutor() as pool:
        setting = pool.submit(send, gateway, request)
        wait_until(lambda: b">7777<" in send(gateway, signer.request("GET", request.target)).body)
        bucket.delete_bucket()
        setting.result()
    with gateway.native() as store:
        assert list(store.keys(f"\U0010ffffs7Jd2QpWx9UeA4nVk5ChTw{bucket.name}/")) == []
