"""Tests that an admin's restrictions hold against other keys, restores and the replacement of a key."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from buckets import Bucket
from checks import outcome, refused
from gateway import S3, Gateway, Key, single, unique_name
from policies import Json, NativeConnection, set_ownership, set_policy, statement
from raw_http import fetch, send
from signer import Signer
from times import TIMEOUT

pytestmark = pytest.mark.extended

RECORDS = "\U0010ffffs7Jd2QpWx9UeA4nVk5ChTw"


def attempt(gateway: Gateway, *words: str, bug: str = "") -> subprocess.CompletedProcess[str]:
    command, environment = gateway.star_command(*words), {**os.environ, "STAR_PLANTED_BUG": bug}
    return subprocess.run(
        command, cwd=gateway.directory, env=environment, capture_output=True, text=True, timeout=TIMEOUT
    )


def writer_of(gateway: Gateway, bucket: Bucket, prefix: str | None = None) -> tuple[Key, Bucket]:
    key = gateway.add_key("--manage", f"{bucket.name}/" if prefix is None else prefix)
    return key, Bucket(gateway.client(key), bucket.name)


def deny_deletes(bucket: Bucket, *keys: Key) -> Json:
    principal = {"AWS": [key.id for key in keys]} if keys else "*"
    return statement("Deny", "DeleteObject", f"{bucket.name}/audit/*", principal=principal)


def public(bucket: Bucket) -> Json:
    return statement("Allow", "GetObject", f"{bucket.name}/*")


def set_quota(gateway: Gateway, bucket: Bucket, objects: int) -> None:
    document = f"<Quota><Objects>{objects}</Objects></Quota>".encode()
    assert send(gateway, Signer(gateway).request("PUT", f"/{bucket.name}?quota", document)).status == 200


def block(bucket: Bucket) -> None:
    bucket.put_public_access_block(PublicAccessBlockConfiguration={"BlockPublicPolicy": True})


def retain(bucket: Bucket, mode: str = "", days: int = 0) -> None:
    rule = {"Rule": {"DefaultRetention": {"Mode": mode, "Days": days}}} if mode else {}
    bucket.put_object_lock_configuration(ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", **rule})


def expire(bucket: Bucket, *prefixes: str) -> None:
    rules = [{"Status": "Enabled", "Filter": {"Prefix": prefix}, "Expiration": {"Days": 9}} for prefix in prefixes]
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules})


def test_restrictions_outlast_a_delete_by_another_key(gateway: Gateway, second_s3: S3, bucket: Bucket) -> None:
    key, team = writer_of(gateway, bucket)
    set_quota(gateway, bucket, 2)
    block(bucket)
    set_policy(bucket, deny_deletes(bucket, key))
    native = NativeConnection(gateway, key)
    for _ in range(2):
        team.put("k")
        team.delete("k")
        team.delete_bucket()
        assert outcome(team.keys) == "NoSuchBucket"
        assert bucket.name not in [entry["Name"] for entry in second_s3.list_buckets()["Buckets"]]
        assert native.ask({"type": "DELETE", "key": f"{bucket.name}/audit/k"}) == "FORBIDDEN"
        assert native.ask({"type": "DELETE", "key": f"{RECORDS}{bucket.name}/#restrictions"}) == "FORBIDDEN"
        assert "there is no bucket" in attempt(gateway, "backup", "none", "--bucket", bucket.name).stderr
        team.create_bucket()
    assert [outcome(partial(team.put, name)) for name in "abc"] == ["OK", "OK", "QuotaExceeded"]
    assert outcome(lambda: team.delete("audit/k")) == outcome(team.delete_public_access_block) == "AccessDenied"

    for name in "ab":
        team.delete(name)
    bucket.delete_bucket()
    team.create_bucket()
    set_policy(team, public(bucket))
    assert [outcome(partial(team.put, name)) for name in "abc"] == ["OK"] * 3


def test_a_key_that_may_write_everything_cannot_delete_the_records(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client())
        key, team = writer_of(gateway, bucket, "")
        block(bucket)
        for prefix in ["", RECORDS[:1], RECORDS]:
            NativeConnection(gateway, key).ask({"type": "DELETE_PREFIX", "prefix": prefix})
            team.delete_bucket()
            NativeConnection(gateway, key).ask({"type": "DELETE_PREFIX", "prefix": prefix})
            team.create_bucket()
            assert outcome(lambda: set_policy(team, public(bucket))) == "AccessDenied"


def test_an_admins_object_lock_holds(gateway: Gateway, s3: S3) -> None:
    bucket = Bucket.create(s3, ObjectLockEnabledForBucket=True)
    _, team = writer_of(gateway, bucket)
    retain(bucket, "COMPLIANCE", 2)
    team.delete_bucket()
    team.create_bucket()
    for weaker in [("", 0), ("COMPLIANCE", 1), ("GOVERNANCE", 3)]:
        assert outcome(partial(retain, team, *weaker)) == "AccessDenied"
    retain(team, "COMPLIANCE", 3)
    assert outcome(lambda: retain(team)) == "AccessDenied"
    version = team.put("k")["VersionId"]
    assert outcome(lambda: team.delete("k", VersionId=version)) == "AccessDenied"
    retain(bucket)


def test_a_key_lifts_what_it_has_set(gateway: Gateway, s3: S3) -> None:
    _, team = writer_of(gateway, Bucket(s3, unique_name()))
    team.create_bucket(ObjectLockEnabledForBucket=True)
    retain(team, "COMPLIANCE", 2)
    retain(team, "GOVERNANCE", 1)
    set_policy(team, deny_deletes(team))
    expire(team, "")
    team.delete_bucket_policy()
    set_policy(team, deny_deletes(team))
    set_ownership(team, "BucketOwnerEnforced")
    team.delete_bucket()
    team.create_bucket()
    assert outcome(team.get_bucket_policy) == "NoSuchBucketPolicy"
    assert outcome(team.get_object_lock_configuration) == "ObjectLockConfigurationNotFoundError"
    assert outcome(team.get_bucket_ownership_controls) == "OwnershipControlsNotFoundError"


def test_a_key_neither_removes_nor_avoids_an_admins_deny(gateway: Gateway, versioned: Bucket) -> None:
    bucket = versioned
    key, team = writer_of(gateway, bucket)
    deny, own = deny_deletes(bucket, key), statement("Deny", "PutObject", f"{bucket.name}/other/*")
    set_ownership(bucket)
    set_policy(bucket, deny)
    expire(bucket, "audit/old/")
    bucket.put("audit/k")
    changes: list[Callable[[], object]] = [
        team.delete_bucket_policy,
        lambda: set_policy(team, own),
        lambda: set_policy(team, {**deny, "Condition": {"Null": {"aws:Referer": False}}}),
        lambda: set_policy(team, deny, statement("Allow", "DeleteObject", f"{bucket.name}/*")),
        lambda: team.put_bucket_acl(ACL="public-read-write"),
        lambda: team.put_object_acl(Key="audit/k", ACL="public-read"),
        lambda: expire(team, ""),
        lambda: expire(team, "audit/k"),
        lambda: team.set_versioning("Suspended"),
    ]
    for change in changes:
        assert outcome(change) == "AccessDenied"
    expire(team, "audit/old/", "tmp/")
    set_policy(team, own, {**deny, "Sid": "renamed", "Action": "s3:DeleteObject"})
    set_policy(team, deny)
    assert outcome(team.delete_bucket_policy) == outcome(lambda: team.delete("audit/k")) == "AccessDenied"
    bucket.delete_bucket_policy()
    team.delete("audit/k")


def test_acls_that_an_admin_has_disabled_stay_so(gateway: Gateway, bucket: Bucket) -> None:
    key, _ = writer_of(gateway, bucket)
    set_ownership(bucket, "BucketOwnerEnforced")
    with gateway.another("--acls") as enabling:
        team = Bucket(enabling.client(key), bucket.name)
        assert outcome(team.delete_bucket_ownership_controls) == "AccessDenied"
        team.delete_bucket()
        team.create_bucket(ACL="public-read")
        team.put("k", ACL="public-read")
    assert [fetch(gateway, f"/{bucket.name}{path}").status for path in ("", "/k")] == [403, 403]


@pytest.mark.parametrize("bug", ["delete-lifts-restrictions", "key-lifts-deny"])
@pytest.mark.planted
def test_a_planted_bug_is_found(tmp_path: Path, bug: str) -> None:
    with single(tmp_path, STAR_PLANTED_BUG=bug) as gateway:
        bucket = Bucket.create(gateway.client())
        key, team = writer_of(gateway, bucket)
        set_policy(bucket, deny_deletes(bucket, key))
        team.delete_bucket()
        team.create_bucket()
        outcome(team.delete_bucket_policy)
        assert outcome(lambda: team.delete("audit/k")) == "OK"


@pytest.mark.parametrize("bug", ["", "restore-widens-access"])
@pytest.mark.planted
def test_a_restore_widens_no_access_unless_it_is_told_to(gateway: Gateway, bucket: Bucket, bug: str) -> None:
    file = f"{bucket.name}.bak"
    set_policy(bucket, public(bucket))
    set_ownership(bucket)
    expire(bucket, "")
    bucket.put_bucket_tagging(Tagging={"TagSet": [{"Key": "a", "Value": "saved"}]})
    bucket.put("k")
    gateway.star("backup", file, "--bucket", bucket.name)
    set_policy(bucket, deny_deletes(bucket))
    bucket.delete_bucket_ownership_controls()
    bucket.delete_bucket_lifecycle()
    bucket.delete_bucket_tagging()
    block(bucket)
    if not bug:
        set_quota(gateway, bucket, 1)

    done = attempt(gateway, "restore", file, "--overwrite", "--json", bug=bug)
    assert (done.returncode, fetch(gateway, f"/{bucket.name}/k").status) == ((0, 200) if bug else (1, 403)), done
    if not bug:
        withheld = ["policy", "ownership controls", "lifecycle rules", "quota", "public access block"]
        assert json.loads(done.stdout.splitlines()[0])["settings"] == withheld
        assert outcome(lambda: bucket.put("second")) == "QuotaExceeded"
        assert outcome(bucket.get_bucket_lifecycle_configuration) == "NoSuchLifecycleConfiguration"
        assert bucket.get_bucket_tagging()["TagSet"][0]["Value"] == "saved"
        gateway.star("restore", file, "--overwrite", "--all-settings")
        bucket.put("second")
        assert fetch(gateway, f"/{bucket.name}/k").status == 200


def test_a_restored_bucket_gets_the_restrictions_under_its_name(gateway: Gateway, bucket: Bucket) -> None:
    key, team = writer_of(gateway, bucket)
    set_policy(bucket, public(bucket))
    set_ownership(bucket)
    bucket.put_bucket_acl(ACL="public-read")
    bucket.put("k")
    gateway.star("backup", f"{bucket.name}.bak", "--bucket", bucket.name)
    set_policy(bucket, deny_deletes(bucket, key))
    team.delete("k")
    team.delete_bucket()
    done = attempt(gateway, "restore", f"{bucket.name}.bak")
    assert done.returncode == 1 and ": policy" in done.stderr, done
    assert outcome(lambda: team.delete("audit/k")) == outcome(team.delete_bucket_policy) == "AccessDenied"
    assert [fetch(gateway, f"/{bucket.name}{path}").status for path in ("", "/k")] == [403, 403]
    gateway.star("restore", f"{bucket.name}.bak", "--overwrite", "--all-settings")
    assert [fetch(gateway, f"/{bucket.name}{path}").status for path in ("", "/k")] == [200, 200]


def test_the_deny_of_a_deleted_bucket_is_named_as_such(gateway: Gateway, bucket: Bucket) -> None:
    key, team = writer_of(gateway, bucket)
    set_policy(bucket, deny_deletes(bucket, key))
    team.delete_bucket()
    assert "create the bucket again" in gateway.star("keys", "denies", key.id)
    done = attempt(gateway, "keys", "revoke", key.id, "--json")
    assert "create the bucket again" in done.stderr and json.loads(done.stdout)["deleted_buckets"] == [bucket.name]
    bucket.create_bucket()
    assert key.id in bucket.get_bucket_policy()["Policy"]
    assert json.loads(gateway.star("keys", "denies", key.id, "--json"))["deleted_buckets"] == []


def test_a_restore_says_whom_a_restored_deny_does_not_bind(gateway: Gateway, bucket: Bucket, tmp_path: Path) -> None:
    key, _ = writer_of(gateway, bucket)
    file = str(tmp_path / "file")
    set_policy(bucket, deny_deletes(bucket, key))
    gateway.star("backup", file, "--bucket", bucket.name)
    gateway.star("keys", "revoke", key.id)
    bucket.delete_bucket()
    done = attempt(gateway, "restore", file)
    assert done.returncode == 0 and f"a Deny for the key {key.id}, which the cluster lacks" in done.stderr, done

    bucket.delete_bucket()
    key_file = str(gateway.directory / gateway.ready["key_file"])
    command = [gateway.star_command()[0], "--key-file", key_file, "restore", file, "--json"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT)
    assert (done.returncode, json.loads(done.stdout)["unenforced_denies"]) == (1, [bucket.name]), done


def test_the_replacement_of_a_key_carries_its_denies_over(gateway: Gateway, s3: S3, bucket: Bucket) -> None:
    old, _ = writer_of(gateway, bucket)
    settings, allowing = Bucket.create(s3), Bucket.create(s3)
    set_policy(bucket, deny_deletes(bucket, old))
    set_policy(settings, statement("Deny", "PutBucketTagging", settings.name, principal={"AWS": old.id}))
    set_policy(allowing, {**public(allowing), "Principal": {"AWS": old.id}})
    denying = sorted([bucket.name, settings.name])
    assert json.loads(gateway.star("keys", "denies", old.id, "--json"))["denied_in"] == denying

    done = attempt(gateway, "keys", "revoke", old.id, "--json")
    assert done.returncode == 0 and all(f"the bucket {name} has a Deny" in done.stderr for name in denying), done
    assert [json.loads(done.stdout)[field] for field in ("denied_in", "unread_buckets")] == [denying, []]
    assert bucket.name in gateway.star("keys", "denies", old.id)
    new, team = writer_of(gateway, bucket)
    set_policy(bucket, deny_deletes(bucket, old, new))
    assert outcome(lambda: team.delete("audit/k")) == "AccessDenied"
    with refused(400, "MalformedPolicy"):
        set_policy(bucket, deny_deletes(bucket, Key("TYPO", "")))
    assert attempt(gateway, "keys", "denies", "TYPO").returncode == 1


def test_a_key_is_revoked_although_a_bucket_is_unreadable(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client())
        key, _ = writer_of(gateway, bucket)
        set_policy(bucket, deny_deletes(bucket, key))
        gateway.star("set", f"{RECORDS}{bucket.name}/#bucket", "not a record")
        fields = json.loads(gateway.star("keys", "revoke", key.id, "--json"))
        assert fields["denied_in"] == [bucket.name] and bucket.name in fields["unread_buckets"][0]
        assert key.id not in gateway.star("keys", "list")


def test_an_import_of_keys_fails_if_it_skips_one(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        gateway.add_key("--read", "a/", name="app")
        gateway.star("keys", "export", "saved")
        gateway.star("keys", "revoke", "app")
        gateway.star("keys", "add", "app", "--read", "a/", "--output", "other.key")
        done = attempt(gateway, "keys", "import", "saved")
        assert done.returncode == 1 and "skipped 1 key: app" in done.stderr, done
