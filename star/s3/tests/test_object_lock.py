"""Tests of retention and legal holds."""

from __future__ import annotations

from functools import partial

import pytest
from buckets import Bucket, tag_set
from checks import from_now, outcome, refused
from forms import form, signed_fields
from gateway import S3, Gateway
from raw_http import send
from times import wait_until


@pytest.fixture
def locking(s3: S3) -> Bucket:
    return Bucket.create(s3, ObjectLockEnabledForBucket=True)


def put_locked(bucket: Bucket, mode: str, seconds: int = 86_400) -> str:
    return str(bucket.put("k", ObjectLockMode=mode, ObjectLockRetainUntilDate=from_now(seconds=seconds))["VersionId"])


def retain(bucket: Bucket, mode: str, days: int, **options: object) -> str:
    retention = {"Mode": mode, "RetainUntilDate": from_now(days=days)}
    return outcome(partial(bucket.put_object_retention, Key="k", Retention=retention, **options))


def assert_locked(bucket: Bucket, version: str, **options: object) -> None:
    with refused(403, "AccessDenied"):
        bucket.delete("k", VersionId=version, **options)
    answer = bucket.delete_objects(Delete={"Objects": [{"Key": "k", "VersionId": version}]}, **options)
    assert [entry["Code"] for entry in answer["Errors"]] == ["AccessDenied"]
    assert bucket.read("k", VersionId=version) == b"data"


def test_object_lock_needs_versioning(locking: Bucket, bucket: Bucket) -> None:
    assert locking.get_bucket_versioning()["Status"] == "Enabled"
    with refused(409, "InvalidBucketState"):
        locking.set_versioning("Suspended")
    with refused(409, "InvalidBucketState"):
        bucket.put_object_lock_configuration(ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    with refused(404, "ObjectLockConfigurationNotFoundError"):
        bucket.get_object_lock_configuration()
    with refused(400, "InvalidRequest"):
        put_locked(bucket, "COMPLIANCE")
    assert bucket.keys() == []


def test_compliance_can_only_be_extended(locking: Bucket) -> None:
    version = put_locked(locking, "COMPLIANCE")
    assert retain(locking, "COMPLIANCE", 3) == "OK"
    assert retain(locking, "COMPLIANCE", 2, BypassGovernanceRetention=True) == "AccessDenied"
    assert retain(locking, "GOVERNANCE", 4, BypassGovernanceRetention=True) == "AccessDenied"
    with refused(403, "AccessDenied"):
        locking.put_object_retention(Key="k", Retention={}, BypassGovernanceRetention=True)
    locking.put_object_tagging(Key="k", Tagging=tag_set(a="1"))
    locking.put("k", b"newer")
    locking.delete("k")
    assert_locked(locking, version, BypassGovernanceRetention=True)


def test_only_an_admin_bypasses_governance(gateway: Gateway, locking: Bucket) -> None:
    writer = Bucket(gateway.client(gateway.add_key("--write", "")), locking.name)
    version = put_locked(writer, "GOVERNANCE")
    assert retain(writer, "GOVERNANCE", 3) == "OK"
    assert_locked(writer, version, BypassGovernanceRetention=True)
    assert retain(writer, "GOVERNANCE", 2, BypassGovernanceRetention=True) == "AccessDenied"
    assert_locked(locking, version)
    assert retain(locking, "GOVERNANCE", 2) == "AccessDenied"
    assert retain(locking, "GOVERNANCE", 2, BypassGovernanceRetention=True) == "OK"
    locking.delete("k", VersionId=version, BypassGovernanceRetention=True)
    assert locking.versions() == []


def test_a_legal_hold_lasts_until_it_is_lifted(locking: Bucket) -> None:
    version = locking.put_parts("k", b"data", ObjectLockLegalHoldStatus="ON")["VersionId"]
    assert locking.get_object_legal_hold(Key="k")["LegalHold"] == {"Status": "ON"}
    assert_locked(locking, version, BypassGovernanceRetention=True)
    copy = locking.copy_object(Key="copy", CopySource=locking.source("k"))
    locking.delete("copy", VersionId=copy["VersionId"])
    locking.put_object_legal_hold(Key="k", LegalHold={"Status": "OFF"})
    locking.delete("k", VersionId=version)


def test_retention_ends(locking: Bucket) -> None:
    # On a slow machine the time may have passed when the request arrives.
    wait_until(lambda: outcome(lambda: put_locked(locking, "COMPLIANCE", seconds=2)) == "OK")
    head = locking.head("k")
    wait_until(lambda: outcome(lambda: locking.delete("k", VersionId=head["VersionId"])) == "OK")
    assert from_now() >= head["ObjectLockRetainUntilDate"]


def test_default_retention_covers_every_kind_of_write(gateway: Gateway, locking: Bucket) -> None:
    locking.put("earlier")
    configuration = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 2}}}
    locking.put_object_lock_configuration(ObjectLockConfiguration=configuration)
    assert locking.get_object_lock_configuration()["ObjectLockConfiguration"] == configuration
    locking.put("k")
    locking.put_parts("k", b"data")
    locking.copy_object(Key="k", CopySource=locking.source("earlier"))
    assert send(gateway, form(gateway, locking, signed_fields(locking, "k"))).status == 204
    assert len(locking.versions(Prefix="k")) == 4
    for version in locking.versions(Prefix="k"):
        retention = locking.get_object_retention(Key="k", VersionId=version)["Retention"]
        assert from_now(hours=47) < retention["RetainUntilDate"] < from_now(hours=49)
        assert_locked(locking, version)
    assert "ObjectLockMode" not in locking.head("earlier")


@pytest.mark.usefixtures("unguarded")
def test_native_clients_cannot_destroy_a_locked_version(gateway: Gateway, locking: Bucket) -> None:
    version, store = put_locked(locking, "COMPLIANCE"), gateway.native()
    store[f"{locking.name}/k"] = b"native"
    assert_locked(locking, version)
    store.delete_prefix(f"{locking.name}/")
    assert_locked(locking, version)
