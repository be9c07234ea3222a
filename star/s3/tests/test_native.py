"""Tests that S3 clients and Star's own clients share their objects."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from buckets import Bucket, Upload, tag_set
from checks import KIB, MIB, data, etag, refused
from gateway import Gateway, single
from times import wait_until


@pytest.mark.usefixtures("unguarded")
def test_native_clients_read_s3_objects(gateway: Gateway, any_bucket: Bucket) -> None:
    any_bucket.put("k", b"hello", ContentType="text/plain", Metadata={"color": "red"})
    key, store = f"{any_bucket.name}/k", gateway.native()
    assert gateway.star("get", key) == "hello"
    info = store.stat(key)
    assert info and (info.size, info.content_type, info.metadata["color"]) == (5, "text/plain", "red")
    any_bucket.delete("k")
    assert key not in store and list(store.keys(key)) == []
    store.set(key, b"again", if_absent=True)


@pytest.mark.parametrize("size", [0, 10, 9 * MIB])
@pytest.mark.usefixtures("unguarded")
def test_s3_clients_read_native_objects(gateway: Gateway, any_bucket: Bucket, size: int) -> None:
    bucket, store = any_bucket, gateway.native()
    store.set(f"{bucket.name}/k", data(size), content_type="a/b", metadata={"color": "red"})
    head = bucket.head("k")
    assert (head["ContentType"], head["Metadata"]) == ("a/b", {"color": "red"})
    assert head["ETag"].endswith('-1"') and bucket.listed("list_objects", "Contents", "ETag") == [head["ETag"]]
    bucket.put_object_tagging(Key="k", Tagging=tag_set(a="1"))
    assert etag(bucket.read("k", IfMatch=head["ETag"])) == etag(data(size))
    gateway.star("set", f"{bucket.name}/k", "changed")
    with refused(412, "PreconditionFailed"):
        bucket.put("k", IfMatch=head["ETag"])
    bucket.put("k", IfMatch=bucket.head("k")["ETag"])


@pytest.mark.usefixtures("unguarded")
def test_a_native_write_has_its_own_time(gateway: Gateway, any_bucket: Bucket) -> None:
    key, store = f"{any_bucket.name}/k", gateway.native()
    store[key] = b"native"
    info = store.stat(key)
    assert info is not None and info.modified is not None
    assert any_bucket.head("k")["LastModified"] == info.modified.replace(microsecond=0)
    (listed,) = any_bucket.listed("list_objects", "Contents", "LastModified")
    assert listed in (info.modified, info.modified.replace(microsecond=0))


def test_native_metadata_need_not_fit_a_header(gateway: Gateway, bucket: Bucket) -> None:
    gateway.native().set(f"{bucket.name}/k", b"data", metadata={"two words": "é", "lines": "a\r\nx-extra: 1"})
    assert bucket.read("k") == b"data"
    assert "x-extra" not in bucket.head("k")["ResponseMetadata"]["HTTPHeaders"]


def test_new_bytes_with_copied_metadata_get_a_new_etag(gateway: Gateway, bucket: Bucket) -> None:
    key, store, old = f"{bucket.name}/k", gateway.native(), bucket.put("k", b"old")["ETag"]
    info = store.stat(key)
    assert info
    store.set(key, b"new", metadata=info.metadata)
    assert bucket.head("k")["ETag"] != old and bucket.read("k") == b"new"


@pytest.mark.parametrize(
    "sizes",
    [[64 * KIB], [MIB], [MIB + 1], [999_999], [9 * MIB], [8 * MIB, 100], [5 * MIB, 5 * MIB, 7], [5 * MIB + 1, 999_999]],
    ids=str,
)
def test_python_reads_in_place(gateway: Gateway, any_bucket: Bucket, sizes: list[int]) -> None:
    parts = [data(size, seed) for seed, size in enumerate(sizes)]
    if len(parts) == 1:
        any_bucket.put("k", parts[0])
    else:
        any_bucket.put_parts("k", *parts)
    found = gateway.native()[f"{any_bucket.name}/k"]
    assert etag(bytes(found)) == etag(b"".join(parts))
    assert found.in_place


@pytest.mark.usefixtures("unguarded")
def test_native_changes_destroy_no_s3_version(gateway: Gateway, versioned: Bucket) -> None:
    key, first = f"{versioned.name}/k", versioned.put("k", b"first")["VersionId"]
    gateway.star("set", key, "native")
    assert versioned.read("k") == b"native"
    native, older = versioned.versions()
    assert older == first and versioned.read("k", VersionId=native) == b"native"
    second = versioned.put("k", b"second")["VersionId"]
    gateway.star("del", key)
    assert versioned.keys() == [] and versioned.versions() == [second, native, first]
    assert [versioned.read("k", VersionId=one) for one in versioned.versions()] == [b"second", b"native", b"first"]
    (marker,) = versioned.markers()
    versioned.delete("k", VersionId=marker)
    assert gateway.star("get", key) == "second"


def test_ls_and_watch_show_no_bookkeeping(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        log = tmp_path / "watch"
        with log.open("w") as output:
            watch = subprocess.Popen(gateway.star_command("watch", ""), stdout=output, stderr=output)
        try:
            wait_until(lambda: "watching" in log.read_text())
            bucket = Bucket.create(gateway.client(), "shop").set_versioning()
            Upload(bucket, "unfinished").part(1)
            bucket.put("deleted")
            bucket.delete("deleted")
            bucket.put_parts("k", data(5 * MIB), b"tail")
            bucket.put("k")
            bucket.put("last")
            expected = {"watching", "shop/deleted", "shop/k", "shop/last"}
            wait_until(lambda: expected <= set(log.read_text().split()))
        finally:
            watch.terminate()
            watch.wait()
        assert {line.split()[0] for line in log.read_text().splitlines()} == expected
        assert gateway.star("ls").split() == list(gateway.native()) == ["shop/k", "shop/last"]
