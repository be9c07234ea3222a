"""Imports real Garage and SeaweedFS, and compares both sides with boto3."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from botocore.exceptions import ClientError
from buckets import Bucket
from checks import MIB, data, from_now
from gateway import Gateway, single
from importing import LightClient, Run, finish, setting, start_import
from other_servers import OLD_KEY, garage, seaweedfs

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]
needs_garage = pytest.mark.skipif(not shutil.which("garage"), reason="garage is not installed")
needs_seaweedfs = pytest.mark.skipif(not shutil.which("weed"), reason="SeaweedFS is not installed")

FIELDS = ["ETag", "LastModified", "ContentLength", "Metadata", "CacheControl", "ContentDisposition", "TagCount"]
FIELDS += ["ObjectLockMode", "ObjectLockRetainUntilDate", "ObjectLockLegalHoldStatus"]
ODD_KEYS = ["a b+c%2F", "ü/日本?#&=", "x/y/z", "x-1", "x0", "folder/"]


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Gateway]:
    with single(tmp_path, "--data", "data") as started:
        yield started


def run_import(source: Gateway, target: Gateway, *flags: str) -> Run:
    return finish(start_import(target, source.endpoint, "--delete", *flags, key=OLD_KEY), 900)


def describe(bucket: Bucket, key: str, **version: str) -> dict[str, object] | None:
    try:
        answer = bucket.get_object(Key=key, **version)
    except ClientError as error:
        assert error.response["Error"]["Code"] == "NoSuchKey", error
        return None
    # Garage sends no content type if it has none, and Star then sends Amazon's default.
    kind = answer.get("ContentType", "binary/octet-stream")
    digest = hashlib.sha256(answer["Body"].read()).hexdigest()
    return {"sha256": digest, "type": kind, **{field: answer.get(field) for field in FIELDS}}


def history(bucket: Bucket, key: str) -> dict[object, object]:
    """Returns the versions of a key. SeaweedFS lists `null` last, so only the others have an order."""
    pages = bucket.pages("list_object_versions", Prefix=key, Delimiter="/")
    versions, markers = (
        [row["VersionId"] for page in pages for row in page.get(kind, []) if row["Key"] == key]
        for kind in ("Versions", "DeleteMarkers")
    )
    described = {version: describe(bucket, key, VersionId=version) for version in versions}
    return {"order": [it for it in versions if it != "null"], "markers": markers, **described}


def check(source: Gateway, target: Gateway, name: str, keys: Iterable[str]) -> None:
    """Imports a bucket, and compares it. `keys` are all that were written, because a listing may lack some."""
    done = run_import(source, target, name)
    assert (done.code, done.problems) == (0, []), done.errors
    old, new = Bucket(source.client(OLD_KEY), name), Bucket(target.client(), name)
    for method in ("get_bucket_versioning", "get_bucket_cors", "get_bucket_lifecycle_configuration"):
        assert setting(old, method) == setting(new, method), method
    # SeaweedFS still lists a key whose version `null` lies below a delete marker.
    listed, copied = set(old.keys()), set(new.keys())
    assert copied <= listed and not any(describe(old, key) for key in listed - copied)
    for key in keys:
        assert describe(old, key) == describe(new, key), key
        if setting(new, "get_bucket_versioning"):
            assert history(old, key) == history(new, key), key
    again = run_import(source, target, name, "--quick")
    assert (again.code, again.summary["copied"], again.summary["deleted"]) == (0, 0, 0), again.problems


def write(bucket: Bucket, keys: Iterable[str]) -> None:
    client = LightClient(bucket, OLD_KEY)
    # SeaweedFS fails writes that create the same directory at once.
    for key in keys:
        client.send("PUT", key, body=key.encode()).read()


@pytest.mark.parametrize(
    "kind", [pytest.param("garage", marks=needs_garage), pytest.param("weed", marks=needs_seaweedfs)]
)
def test_a_bucket_without_versioning_arrives(kind: str, target: Gateway, tmp_path: Path) -> None:
    with (garage if kind == "garage" else seaweedfs)(tmp_path) as source:
        bucket = Bucket.create(source.client(OLD_KEY), "plain")
        assert run_import(source, target).code == 0
        many = [f"many/{number % 7}/{number}" for number in range(1100)]
        write(bucket, many)
        for key in ODD_KEYS:
            bucket.put(key, b"" if key.endswith("/") else key.encode())
        bucket.put("described", ContentType="text/x", CacheControl="no-cache", Metadata={"a": "b"})
        bucket.put_parts("parts", data(5 * MIB + 1), b"end")
        cors = {"AllowedMethods": ["GET"], "AllowedOrigins": ["*"], "MaxAgeSeconds": 60}
        bucket.put_bucket_cors(CORSConfiguration={"CORSRules": [cors]})
        rule = {"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 30}}
        bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})
        check(source, target, "plain", [*many, *ODD_KEYS, "described", "parts"])
        bucket.put("x-1", b"changed")
        bucket.delete("x0")
        check(source, target, "plain", ODD_KEYS)


@needs_seaweedfs
def test_the_null_versions_and_locks_of_a_seaweedfs_arrive(target: Gateway, tmp_path: Path) -> None:
    with seaweedfs(tmp_path) as source:
        bucket = Bucket.create(source.client(OLD_KEY), "nulls")
        write(bucket, "abcd")
        check(source, target, "nulls", "abcd")
        bucket.set_versioning()
        for key in "aab":
            bucket.put(key, b"versioned", Tagging="a=b")
        bucket.delete("c")
        check(source, target, "nulls", "abcd")
        bucket.set_versioning("Suspended").put("a", b"null again")
        check(source, target, "nulls", "abcd")
        bucket.set_versioning().put("a", b"versioned again")
        check(source, target, "nulls", "abcd")
        bucket.put("d/e")
        assert run_import(source, target).listed() == [("unsupported", "d")]

        locked = Bucket.create(source.client(OLD_KEY), "locked", ObjectLockEnabledForBucket=True)
        until = from_now(days=1).replace(microsecond=0)
        locked.put("k", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until, ObjectLockLegalHoldStatus="ON")
        check(source, target, "locked", "k")


@needs_seaweedfs
def test_objects_that_are_directories_of_a_seaweedfs_arrive(target: Gateway, tmp_path: Path) -> None:
    objects = {"a": b"hello", "big": data(300_000), "empty": b"", "typed": b""}
    with seaweedfs(tmp_path) as source:
        for name in ("fresh", "imported", "versioned"):
            bucket, copy = Bucket.create(source.client(OLD_KEY), name), Bucket(target.client(), name)
            for key, body in objects.items():
                bucket.put(key, body, Tagging="a=b", **({"ContentType": "text/plain"} if key == "typed" else {}))
            bucket.put("gone")
            if name != "fresh":
                check(source, target, name, objects)
            bucket.delete("gone")
            bucket.put("folder/", b"")
            flags, folders = [], ["folder/"]
            if name == "versioned":
                bucket.set_versioning()
                flags = ["--skip", "unlisted-versions"]
            else:
                bucket.put("untyped/", b"", ContentType="application/octet-stream")
                folders.append("untyped/")
            children = [f"{key}/child" for key in [*objects, "gone", "folder", "untyped"]]
            write(bucket, children)
            for is_repeated in (False, True):
                done = run_import(source, target, name, *flags)
                assert (done.code, done.problems) == (0, []), done.errors
                assert not (is_repeated and done.summary["copied"])
                assert set(copy.keys()) - {"typed/"} == {*objects, *children, *folders}, name
                assert all(describe(bucket, key) == describe(copy, key) for key in objects)
        (tmp_path / "keys.txt").write_text("a\nempty\n")
        assert run_import(source, target, "fresh", "--keys", str(tmp_path / "keys.txt")).code == 0
        assert run_import(source, target, "versioned").listed() == [("unsupported", key) for key in objects]


@needs_seaweedfs
def test_no_version_is_lost_between_the_pages_of_a_seaweedfs(target: Gateway, tmp_path: Path) -> None:
    with seaweedfs(tmp_path) as source:
        bucket = Bucket.create(source.client(OLD_KEY), "pages")
        bucket.put("z", b"before versioning")
        bucket.set_versioning()
        # The first page ends inside `x/`, and the second inside the versions of `z`.
        many, neighbours = [f"x/{number:04}" for number in range(1010)], ["x", "x-1", "x.d/k", "x.txt"]
        write(bucket, [*many, *neighbours])
        bucket.delete("x.txt")
        write(bucket, "z" * 990)
        assert not {"x", "x-1"} & set(bucket.listed("list_object_versions", "Versions", "Key"))
        check(source, target, "pages", [*many[::50], *many[990:], *neighbours, "z"])
