"""Tests of lifecycle rules, on a gateway whose day lasts a second."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial

import pytest
from buckets import Bucket, Upload
from checks import from_now, refused
from gateway import S3, Gateway, single, unique_name
from times import wait_until

EXPIRE = {"Expiration": {"Days": 1}}
NONCURRENT = {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
NEVER = 100_000


@pytest.fixture(scope="module")
def lifecycle_gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    with single(tmp_path_factory.mktemp("lifecycle"), "--lifecycle-day", "1s") as gateway:
        yield gateway


@pytest.fixture(scope="module")
def s3(lifecycle_gateway: Gateway) -> S3:
    return lifecycle_gateway.client()


def rule(prefix: str, **fields: object) -> dict[str, object]:
    return {"ID": unique_name(), "Status": "Enabled", "Filter": {"Prefix": prefix}, **fields}


def set_rules(bucket: Bucket, *rules: dict[str, object]) -> None:
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules})


def apply_rules(bucket: Bucket, *rules: dict[str, object]) -> None:
    """Sets the rules, and waits until the newest and last key has expired. Then all others were examined."""
    bucket.put("~")
    set_rules(bucket, *rules, rule("~", **EXPIRE))
    wait_until(lambda: not bucket.keys(Prefix="~"))


def test_the_configuration_is_stored_and_deleted(bucket: Bucket) -> None:
    rules = [rule("a/", Expiration={"Days": NEVER}), rule("b/", Status="Disabled", **NONCURRENT)]
    set_rules(bucket, *rules)
    for invalid in ([rule("", Expiration={"Days": 0})], [rule("", Status="On", **EXPIRE)], rules * 2):
        with refused(400):
            set_rules(bucket, *invalid)
    assert bucket.get_bucket_lifecycle_configuration()["Rules"] == rules
    assert f'rule-id="{rules[0]["ID"]}"' in bucket.put("a/k")["Expiration"]
    bucket.delete_bucket_lifecycle()
    with refused(404, "NoSuchLifecycleConfiguration"):
        bucket.get_bucket_lifecycle_configuration()


def test_only_matching_objects_expire(bucket: Bucket) -> None:
    kept = ["disabled", "future", "other", "size/small", "tag/other", "young"]
    for key in (*kept, "old", "past"):
        bucket.put(key, Tagging="a=2")
    bucket.put("tag/match", Tagging="a=1&b=2")
    bucket.put("size/large", b"data+")
    apply_rules(
        bucket,
        rule("old", **EXPIRE),
        rule("young", Expiration={"Days": NEVER}),
        rule("disabled", Status="Disabled", **EXPIRE),
        rule("past", Expiration={"Date": "2020-01-01T00:00:00Z"}),
        rule("future", Expiration={"Date": "2200-01-01T00:00:00Z"}),
        rule("", Filter={"And": {"Prefix": "tag/", "Tags": [{"Key": "a", "Value": "1"}]}}, **EXPIRE),
        rule("", Filter={"And": {"Prefix": "size/", "ObjectSizeGreaterThan": 4}}, **EXPIRE),
    )
    wait_until(lambda: len(bucket.keys()) <= len(kept))
    assert bucket.keys() == kept


def test_versions_and_markers_expire(versioned: Bucket) -> None:
    bucket = versioned
    ids = {key: [bucket.put(key)["VersionId"] for _ in range(3)][::-1] for key in ("current", "old", "keep", "marker")}
    needed = bucket.delete("marker")["VersionId"]
    bucket.delete("marker-alone")
    apply_rules(
        bucket,
        rule("current", **EXPIRE),
        rule("old", **NONCURRENT),
        rule("keep", NoncurrentVersionExpiration={"NoncurrentDays": 1, "NewerNoncurrentVersions": 1}),
        rule("marker", Expiration={"ExpiredObjectDeleteMarker": True}),
    )
    expected = {**ids, "old": ids["old"][:1], "keep": ids["keep"][:2]}
    wait_until(lambda: {key: bucket.versions(Prefix=key) for key in ids} == expected)
    wait_until(lambda: bucket.markers(Prefix="marker") == [needed] and bucket.keys() == ["keep", "old"])
    assert len(bucket.markers(Prefix="current")) == 1


@pytest.mark.parametrize("status", ["Enabled", "Suspended"])
@pytest.mark.usefixtures("unguarded")
def test_versions_behind_a_native_change_expire(lifecycle_gateway: Gateway, versioned: Bucket, status: str) -> None:
    bucket, store = versioned, lifecycle_gateway.native()
    for key in ("deleted", "expired", "written") * 2:
        bucket.put(key)
    bucket.set_versioning(status)
    store.delete(f"{bucket.name}/deleted")
    store.set(f"{bucket.name}/expired", b"native", ttl=0.001)
    store.set(f"{bucket.name}/written", b"native")
    wait_until(lambda: bucket.keys() == ["written"])
    markers, native = bucket.markers(), bucket.versions(Prefix="written")[0]
    set_rules(bucket, rule("", **NONCURRENT))
    wait_until(lambda: bucket.versions() == [native])
    assert len(markers) == 2 and bucket.markers() == markers
    assert bucket.read("written") == b"native"
    # The markers are recorded, so their times no longer move.
    times = partial(bucket.listed, "list_object_versions", "DeleteMarkers", "LastModified")
    assert times() == times()


@pytest.mark.usefixtures("unguarded")
def test_a_native_change_starts_the_noncurrent_days(lifecycle_gateway: Gateway, versioned: Bucket) -> None:
    """A version's age counts from its successor's creation, and not from its own or from the file's time."""
    old, file = versioned.put("k")["VersionId"], lifecycle_gateway.directory / "old-file"
    file.write_text("native")
    os.utime(file, (0, 0))
    lifecycle_gateway.star("cp", str(file), f"star://{versioned.name}/k")
    for _ in range(2):
        apply_rules(versioned, rule("k", NoncurrentVersionExpiration={"NoncurrentDays": NEVER}))
    assert versioned.versions(Prefix="k")[1:] == [old]


def test_only_the_newest_versions_and_locked_ones_stay(s3: S3) -> None:
    bucket = Bucket.create(s3, ObjectLockEnabledForBucket=True)
    held = bucket.put("k", ObjectLockLegalHoldStatus="ON")["VersionId"]
    newest = [bucket.put("k")["VersionId"] for _ in range(5)][:1:-1]
    few = [bucket.put("few")["VersionId"] for _ in range(3)][::-1]
    for invalid in ({}, {"NewerNoncurrentVersions": 0}, {"NoncurrentDays": 0}, {"NewerNoncurrentVersions": -1}):
        with refused(400):
            set_rules(bucket, rule("", NoncurrentVersionExpiration=invalid))
    set_rules(bucket, rule("", NoncurrentVersionExpiration={"NewerNoncurrentVersions": 2}))
    wait_until(lambda: bucket.versions() == [*few, *newest, held])


def test_unfinished_uploads_expire(bucket: Bucket) -> None:
    bucket.put("old/object")
    kept, old = Upload(bucket, "kept"), Upload(bucket, "old/k")
    part = old.part(1)
    set_rules(bucket, rule("old/", AbortIncompleteMultipartUpload={"DaysAfterInitiation": 1}))
    wait_until(lambda: "old/k" not in bucket.uploads())
    with refused(404, "NoSuchUpload"):
        old.complete(part)
    kept.complete(kept.part(1))
    assert bucket.keys() == ["kept", "old/object"]


def test_a_locked_version_never_expires(s3: S3) -> None:
    bucket, until = Bucket.create(s3, ObjectLockEnabledForBucket=True), from_now(days=1)
    held = bucket.put("k", ObjectLockLegalHoldStatus="ON")["VersionId"]
    for mode in ("GOVERNANCE", "COMPLIANCE"):
        bucket.put("k", ObjectLockMode=mode, ObjectLockRetainUntilDate=until)
    locked, free = bucket.versions(), bucket.put("k")["VersionId"]
    set_rules(bucket, rule("", **EXPIRE, **NONCURRENT))
    wait_until(lambda: free not in bucket.versions())
    assert bucket.versions() == locked
    bucket.put_object_legal_hold(Key="k", VersionId=held, LegalHold={"Status": "OFF"})
    wait_until(lambda: held not in bucket.versions())
    assert [bucket.read("k", VersionId=version) for version in locked[:2]] == [b"data"] * 2


def test_native_objects_from_before_a_rule_count_their_days_from_it(lifecycle_gateway: Gateway, bucket: Bucket) -> None:
    file = lifecycle_gateway.directory / "ancient-file"
    file.write_text("native")
    os.utime(file, (1, 1))
    for key in ("short/file", "long/file"):
        lifecycle_gateway.star("cp", str(file), f"star://{bucket.name}/{key}")
    lifecycle_gateway.native().set(f"{bucket.name}/short/value", b"native")
    apply_rules(bucket, rule("long/", Expiration={"Days": NEVER}), rule("short/", **EXPIRE))
    wait_until(lambda: bucket.keys() == ["long/file"])


def test_a_lock_ends_the_lifetime_of_an_object_from_before_versioning(
    lifecycle_gateway: Gateway, bucket: Bucket
) -> None:
    store = lifecycle_gateway.native()
    for key in ("held", "retained", "untouched"):
        store.set(f"{bucket.name}/{key}", b"native", ttl=NEVER)
    bucket.set_versioning()
    bucket.put_object_lock_configuration(ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    bucket.put_object_legal_hold(Key="held", LegalHold={"Status": "ON"})
    bucket.put_object_retention(Key="retained", Retention={"Mode": "COMPLIANCE", "RetainUntilDate": from_now(days=9)})
    infos = [store.stat(f"{bucket.name}/{key}") for key in ("held", "retained", "untouched")]
    assert [info and info.expires is not None for info in infos] == [False, False, True]
