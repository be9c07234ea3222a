"""Tests of `star s3 rollback`."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Callable
from datetime import datetime, timezone
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from buckets import Bucket, current, history
from checks import MIB, data, from_now
from gateway import S3, STAR, Gateway, single, unique_name
from policies import set_ownership, set_policy, statement
from raw_http import fetch
from times import TIMEOUT, wait_until


class Result(NamedTuple):
    code: int
    #: The status of each listed key.
    keys: dict[str, str]
    last: dict[str, Any]


def now() -> str:
    """Returns a time whose millisecond no change shares."""
    time.sleep(0.002)
    moment = datetime.now(timezone.utc)
    time.sleep(0.002)
    return moment.isoformat()


def attempt(gateway: Gateway, *words: str, bug: str = "") -> subprocess.CompletedProcess[str]:
    command = gateway.star_command("s3", "rollback", *words)
    environment = {**os.environ, "STAR_PLANTED_BUG": bug}
    return subprocess.run(
        command, cwd=gateway.directory, env=environment, capture_output=True, text=True, timeout=TIMEOUT
    )


def roll_back(gateway: Gateway, location: str, to: str, *flags: str, bug: str = "") -> Result:
    done = attempt(gateway, location, "--to", to, "--json", *flags, bug=bug)
    *lines, last = map(json.loads, done.stdout.splitlines())
    return Result(done.returncode, {line["key"]: line["status"] for line in lines}, last)


def is_too_early(gateway: Gateway, location: str, to: str) -> bool:
    done = attempt(gateway, location, "--to", to)
    return done.returncode == 1 and "has kept versions only since" in done.stderr


def check_changes(gateway: Gateway, before_rollback: Callable[[], None] = lambda: None) -> None:
    bucket, native = Bucket.create(gateway.client()), gateway.native()
    bucket.put("null", b"before versioning")
    bucket.set_versioning()
    described = {"Metadata": {"a": "1"}, "ContentType": "image/png", "CacheControl": "no-cache", "Tagging": "t=1"}
    restored = ["deleted", "many", "tags"]
    unknown = ["file", "natively deleted", "natively replaced"]
    for key in [*restored, *unknown, "marker", "same", "undeleted", "untouched"]:
        bucket.put(key, key.encode(), **described)
    bucket.put_parts("large", data(5 * MIB), b"tail", **described)
    native.set(f"{bucket.name}/native", b"old")
    bucket.delete("marker")
    marker = bucket.delete("undeleted")["VersionId"]
    wanted, then = current(bucket), now()

    for key in ["created", "large", "marker", "native", "null", "temporary", *["many"] * 12]:
        bucket.put(key, b"bad")
    bucket.put("same", b"same", **described)
    bucket.put("tags", b"tags", **{**described, "Tagging": "t=2"})
    bucket.delete("deleted")
    bucket.delete("undeleted", VersionId=marker)
    native.set(f"{bucket.name}/natively replaced", b"bad")
    file = gateway.directory / unique_name()
    file.write_text("bad")
    gateway.star("cp", str(file), f"star://{bucket.name}/file")
    versions = history(bucket)
    # No listing of versions dates these deletes.
    native.delete(f"{bucket.name}/natively deleted")
    native.delete(f"{bucket.name}/temporary")
    before_rollback()
    before = current(bucket)

    changes = dict.fromkeys([*restored, "large", "native", "null"], "RESTORED")
    changes |= dict.fromkeys(["created", "marker", "undeleted"], "DELETED")
    # An earlier native change of these would have left no record, so they stay as they are.
    left = dict.fromkeys(unknown, "UNKNOWN")
    changes |= left
    wanted = {key: found for key, found in wanted.items() if key not in left}
    wanted |= {key: found for key, found in before.items() if key in left}
    assert roll_back(gateway, bucket.name, then, "--dry-run")[:2] == (1, changes)
    assert attempt(gateway, f"{bucket.name}/mistyped", "--to", then).returncode == 1
    assert current(bucket) == before
    done = roll_back(gateway, f"s3://{bucket.name}", then)
    assert (done.code, done.keys, done.last["status"]) == (1, changes, "INCOMPLETE")
    assert current(bucket) == wanted
    after = history(bucket)
    assert versions <= after
    assert roll_back(gateway, bucket.name, then)[:2] == (1, left)
    assert history(bucket) == after
    subprocess.run([STAR, *shlex.split(done.last["undo"])[1:]], check=True, timeout=TIMEOUT)
    assert current(bucket) == before


@pytest.mark.usefixtures("unguarded")
def test_every_change_is_rolled_back_once_and_can_be_undone(gateway: Gateway) -> None:
    check_changes(gateway)


@pytest.mark.usefixtures("unguarded")
def test_keys_without_their_old_version_are_listed_also_after_a_restore(
    gateway: Gateway, bucket: Bucket, tmp_path: Path
) -> None:
    native = gateway.native()
    bucket.put("unversioned", b"old")
    start = now()
    bucket.put("unversioned", b"new")
    bucket.set_versioning()
    assert is_too_early(gateway, bucket.name, start)
    for key in ("middle", "removed before", "null"):
        bucket.put(key, b"older")
    ids = {
        key: bucket.put(key, b"old")["VersionId"] for key in ("first", "middle", "purged", "removed before", "later")
    }
    bucket.delete("removed before", VersionId=ids.pop("removed before"))
    del ids["later"]
    native.set(f"{bucket.name}/native", b"old")
    bucket.set_versioning("Suspended").put("null", b"old")
    then = now()
    bucket.put("null", b"new")
    bucket.set_versioning()
    native.set(f"{bucket.name}/native", b"new")
    # More removals than a record lists.
    for version in [bucket.put("later")["VersionId"] for _ in range(12)]:
        bucket.delete("later", VersionId=version)
    for key in ("first", "middle", "removed before", "later"):
        bucket.put(key, b"new")
    for key, version in ids.items():
        bucket.delete(key, VersionId=version)

    expected = dict.fromkeys(["first", "middle", "null", "purged"], "LOST")
    expected |= {"native": "UNKNOWN", "later": "RESTORED", "removed before": "RESTORED"}
    planted = roll_back(gateway, bucket.name, then, "--dry-run", bug="rollback-ignores-removals")
    assert (planted.keys["first"], planted.keys["middle"], "purged" in planted.keys) == ("DELETED", "RESTORED", False)
    backup = str(tmp_path / "backup")
    gateway.star("backup", backup, "--bucket", bucket.name)
    done = roll_back(gateway, bucket.name, then)
    assert (done.code, done.keys, done.last["status"]) == (1, expected, "INCOMPLETE")
    bodies = {key: found[0] for key, found in current(bucket).items() if found[0] != b"new"}
    assert bodies == {"later": b"old", "removed before": b"older"}
    with single(tmp_path) as second:
        second.star("restore", backup)
        assert roll_back(second, bucket.name, then, "--dry-run")[:2] == (1, expected)
        # A newer record of removals is no conflict.
        copy = Bucket(second.client(), bucket.name)
        copy.delete("purged", VersionId=copy.put("purged")["VersionId"])
        second.star("restore", backup)


def test_an_expired_version_is_listed_until_its_bucket_is_deleted(tmp_path: Path) -> None:
    with single(tmp_path, "--lifecycle-day", "250ms") as gateway:
        bucket = Bucket.create(gateway.client()).set_versioning()
        for key in ("deleted before", "deleted later"):
            bucket.put(key)
        bucket.delete("deleted before")
        then = now()
        bucket.delete("deleted later")
        actions = {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}, "Expiration": {"Days": 1}}
        rule = {"Status": "Enabled", "Filter": {"Prefix": ""}, **actions}
        bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})
        wait_until(lambda: not history(bucket))
        assert roll_back(gateway, bucket.name, then)[:2] == (1, {"deleted later": "LOST"})
        bucket.delete_bucket()
        Bucket.create(gateway.client(), bucket.name).set_versioning()
        assert is_too_early(gateway, bucket.name, then)


def test_a_time_before_versioning_is_refused(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("deleted")
    bucket.put("k")
    then = now()
    bucket.delete("deleted")
    bucket.set_versioning()
    assert is_too_early(gateway, bucket.name, "2020-01-01") and is_too_early(gateway, bucket.name, then)
    assert bucket.keys() == ["k"]
    # A suspension keeps the earlier versions.
    then = now()
    bucket.set_versioning("Suspended").set_versioning().put("k", b"later")
    assert roll_back(gateway, bucket.name, then)[:2] == (0, {"k": "RESTORED"})


@pytest.mark.usefixtures("unguarded")
def test_a_version_below_native_writes_is_not_restored(gateway: Gateway, versioned: Bucket) -> None:
    key = f"{versioned.name}/k"
    native = gateway.native()
    versioned.put("k", b"outdated")
    native.set(key, b"current")
    then = now()
    native.set(key, b"garbage")
    assert roll_back(gateway, versioned.name, then)[:2] == (1, {"k": "UNKNOWN"})
    assert versioned.read("k") == b"garbage"


def test_a_version_that_differs_only_in_its_acl_is_rolled_back(gateway: Gateway, versioned: Bucket) -> None:
    set_ownership(versioned)
    versioned.put("page", b"same", ACL="public-read")
    then = now()
    versioned.put("page", b"same")
    for status in (200, 403):
        done = roll_back(gateway, versioned.name, then)
        assert done[:2] == (0, {"page": "RESTORED"})
        assert fetch(gateway, f"/{versioned.name}/page").status == status
        then = done.last["undo_to"]


def test_a_deny_compares_the_tags_of_the_restored_version(gateway: Gateway, versioned: Bucket) -> None:
    bucket, name = versioned, unique_name()
    keys = ["free", "no-put", "no-read"]
    for key in keys:
        bucket.put(key, b"old", Tagging=f"t={key}")
    then = now()
    for key in keys:
        bucket.put(key, b"new", Tagging="t=no-read" if key == "free" else "t=free")
    gateway.add_key("--admin", name=name)
    objects = f"{bucket.name}/*"
    set_policy(
        bucket,
        statement("Deny", "GetObject", objects, Condition={"StringEquals": {"s3:ExistingObjectTag/t": "no-read"}}),
        statement("Deny", "PutObject", objects, Condition={"StringEquals": {"s3:RequestObjectTag/t": "no-put"}}),
    )
    done = roll_back(gateway, bucket.name, then, "--key-file", f"{name}.key")
    assert done.keys == {"free": "RESTORED", "no-put": "FAILED", "no-read": "FAILED"}


def test_locks_acls_denies_and_quotas_apply(gateway: Gateway, s3: S3) -> None:
    bucket, name = Bucket.create(s3, ObjectLockEnabledForBucket=True), unique_name()
    set_ownership(bucket)
    lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": from_now(days=9)}
    locked = bucket.put("locked", b"old", ObjectLockLegalHoldStatus="ON", **lock)["VersionId"]
    for key in ("no-put", "no-read", "private", "quota/a", "quota/b"):
        bucket.put(key, b"old")
    then = now()
    for key in ("locked", "no-delete", "no-put", "no-read", "private", "quota/a", "quota/b"):
        bucket.put(key, b"new", ACL="public-read")
    rule = {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}
    bucket.put_object_lock_configuration(ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule})
    gateway.add_key("--admin", name=name)
    set_policy(
        bucket,
        statement("Deny", "DeleteObject", f"{bucket.name}/no-delete"),
        statement("Deny", "PutObject", f"{bucket.name}/no-put", f"{bucket.name}/quota/*"),
        statement("Deny", "GetObjectVersion", f"{bucket.name}/no-read"),
    )
    expected = dict.fromkeys(["no-delete", "no-put", "no-read", "quota/a", "quota/b"], "FAILED")
    expected |= {"locked": "RESTORED", "private": "RESTORED"}
    for flags in (["--dry-run"], []):
        assert roll_back(gateway, bucket.name, then, "--key-file", f"{name}.key", *flags)[:2] == (1, expected)
    assert [bucket.read(key) for key in ("locked", "private", "no-put", "no-delete")] == [b"old"] * 2 + [b"new"] * 2
    old, copy = bucket.head("locked", VersionId=locked), bucket.head("locked")
    assert (old["ObjectLockMode"], old["ObjectLockLegalHoldStatus"]) == ("COMPLIANCE", "ON")
    assert (copy["ObjectLockMode"], copy.get("ObjectLockLegalHoldStatus")) == ("GOVERNANCE", None)
    assert [fetch(gateway, f"/{bucket.name}/{key}").status for key in ("no-put", "private")] == [200, 403]

    bucket.delete_bucket_policy()
    limit = len(bucket.versions()) + 1
    gateway.star("s3", "quota", bucket.name, "--objects", str(limit))
    assert sorted(roll_back(gateway, bucket.name, then, "--prefix", "quota/").keys.values()) == ["FAILED", "RESTORED"]
    assert json.loads(gateway.star("s3", "quota", bucket.name, "--json"))["usage"]["objects"] == limit

    gateway.add_key("--write", f"{bucket.name}/", name=f"{name}-user")
    refusal = attempt(gateway, bucket.name, "--to", then, "--key-file", f"{name}-user.key")
    assert refusal.returncode == 1 and "not an admin key" in refusal.stderr and "console" in refusal.stderr


def test_times_and_refusals(gateway: Gateway, bucket: Bucket) -> None:
    def fails(code: int, text: str, *words: str) -> None:
        done = attempt(gateway, *words)
        assert (done.returncode, done.stdout) == (code, "") and text in done.stderr, done

    def understood(text: str) -> str:
        return attempt(gateway, bucket.name, "--to", text).stderr.partition("the time to return to is ")[2].split()[0]

    fails(1, "does not exist", unique_name(), "--to", "1h")
    fails(1, "has no versioning", bucket.name, "--to", "1h")
    fails(1, "Status=Enabled", bucket.set_versioning("Suspended").name, "--to", "1h")
    fails(2, "in the future", bucket.set_versioning().name, "--to", "2999-01-01")
    fails(2, "given twice", f"{bucket.name}/a", "--prefix", "b", "--to", "1h")
    for text in ("", "soon", "2020", "2020-02-30", "1969-12-31", "18:00", "99999 years"):
        fails(2, "is no date, time or age", bucket.name, "--to", text)
    for text, meaning in {
        "2020-01-02": "00:00:00.000",
        "2020-01-02 18:00": "18:00:00.000",
        "2020-01-02 18:00:05 UTC": "18:00:05.000",
        "2020-01-02T18:00:05.4Z": "18:00:05.400",
        "2020-01-02 18:00 +01:00": "17:00:00.000",
        "2020-01-02T18:00:05.123456-0130": "19:30:05.123",
    }.items():
        assert understood(text) == f"2020-01-02T{meaning}Z"
    for text in ("2h", "2 hours ago"):
        earliest = from_now(hours=-2)
        moment = datetime.fromisoformat(understood(text).replace("Z", "+00:00"))
        assert earliest <= moment <= from_now(hours=-2, seconds=1)

    bucket.put("k", b"first")
    now()
    bucket.put("k", b"second")
    shown = bucket.listed("list_object_versions", "Versions", "LastModified")[1]
    assert 'restored "k"' in attempt(gateway, bucket.name, "--to", shown.isoformat()).stdout
    assert bucket.read("k") == b"first"


@pytest.mark.usefixtures("unguarded")
def test_an_interrupted_rollback_continues_beside_a_writer(gateway: Gateway, versioned: Bucket) -> None:
    bucket, native = versioned, gateway.native()
    # The lines of the first of three pages fill the pipe, so the command cannot end before the signal.
    deleted = [f"a{number:02}{'x' * 1000}" for number in range(70)]
    kept = [f"b{number:03}" for number in range(450)]
    keys = [*deleted, *kept, "last"]
    native.set_many({f"{bucket.name}/{key}": b"old" for key in keys})
    then = now()
    for key in [*deleted, "last"]:
        bucket.delete(key)
    command = gateway.star_command("s3", "rollback", bucket.name, "--to", then, "--json")
    with subprocess.Popen(command, cwd=gateway.directory, stdout=subprocess.PIPE, bufsize=0) as process:
        assert process.stdout is not None
        first = process.stdout.readline()
        process.send_signal(signal.SIGINT)
        *lines, last = map(json.loads, (first + process.stdout.read()).splitlines())
    assert (process.returncode, last["status"]) == (130, "INTERRUPTED")
    assert [line["key"] for line in lines] == deleted and bucket.keys() == deleted + kept

    written = []
    with subprocess.Popen(command, cwd=gateway.directory, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            written.append(bucket.put("last", b"concurrent")["VersionId"])
    assert process.returncode == 0 and bucket.keys() == keys
    assert written and set(written) < set(bucket.versions(Prefix="last"))


def test_only_deletes_are_undone_and_all_writes_stay(gateway: Gateway, versioned: Bucket) -> None:
    for key in ["deleted", "deleted earlier", "edited and deleted", "replaced"]:
        versioned.put(key, b"old")
    versioned.delete("deleted earlier")
    before = now()
    for key in ["added", "added and deleted", "edited and deleted", "replaced"]:
        versioned.put(key, b"new")
    now()
    back = {"added and deleted": b"new", "deleted": b"old", "edited and deleted": b"new"}
    for key in [*back, "deleted earlier", "edited and deleted"]:
        versioned.delete(key)
    done = roll_back(gateway, versioned.name, before, "--only-deletes")
    assert (done.code, done.keys) == (0, dict.fromkeys(back, "RESTORED"))
    keys = versioned.keys()
    assert {key: versioned.read(key) for key in keys} == {**back, "added": b"new", "replaced": b"new"}
