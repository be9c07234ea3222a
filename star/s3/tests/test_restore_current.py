"""Tests that a restore makes the backup's versions current, or says that it did not."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable
from typing import Any

import pytest
from buckets import Bucket, current, history, tag_set
from checks import MIB, data, from_now, refused
from gateway import S3, Gateway
from policies import set_ownership
from raw_http import fetch
from restoring import listed
from times import TIMEOUT


def back_up(gateway: Gateway, bucket: Bucket) -> None:
    gateway.star("backup", f"{bucket.name}.bak", "--bucket", bucket.name)


def restore(gateway: Gateway, bucket: Bucket, *flags: str, bug: str = "") -> subprocess.CompletedProcess[str]:
    command = gateway.star_command("restore", f"{bucket.name}.bak", *flags)
    environment = {**os.environ, "STAR_PLANTED_BUG": bug}
    return subprocess.run(
        command, cwd=gateway.directory, env=environment, capture_output=True, text=True, timeout=TIMEOUT
    )


def check_rollback(gateway: Gateway, bucket: Bucket, wanted: dict[str, Any], changed: list[str]) -> None:
    """Checks that only --make-current brings the `changed` keys back, once, and that no version is lost."""
    before, versions = current(bucket), history(bucket)
    for flags in (["--dry-run"], [], ["--overwrite"]):
        done = restore(gateway, bucket, "--json", *flags)
        assert (done.returncode, listed(done, "NOT_CURRENT")) == (1, changed), done
        summary = json.loads(done.stdout.splitlines()[-1])
        assert (summary["status"], summary["not_current"]) == ("CONFLICT", len(changed))
    text = restore(gateway, bucket)
    assert all(f'not current: "{bucket.name}/{key}"' in text.stderr for key in changed), text
    merged = history(bucket)
    planned = restore(gateway, bucket, "--json", "--make-current", "--dry-run")
    assert (planned.returncode, listed(planned, "WOULD_MAKE_CURRENT")) == (0, changed), planned
    assert (current(bucket), history(bucket)) == (before, merged)

    done = restore(gateway, bucket, "--make-current")
    assert done.returncode == 0, done
    after = history(bucket)
    assert current(bucket) == wanted
    assert versions <= merged <= after and sorted(key for key, _, _ in after - merged) == changed
    for flags in (["--make-current"], []):
        again = restore(gateway, bucket, *flags)
        assert again.returncode == 0 and again.stdout.startswith("0 objects restored"), again
    assert history(bucket) == after


def check_all_changes(gateway: Gateway, before_backup: Callable[[], None] = lambda: None) -> None:
    bucket, native = Bucket.create(gateway.client()), gateway.native()
    bucket.put("null", b"before versioning")
    bucket.set_versioning()
    described = {"Metadata": {"a": "1"}, "ContentType": "image/png", "CacheControl": "no-cache", "Tagging": "t=1"}
    for key in ["deleted", "marker", "metadata", "natively deleted", "purged", "replaced", "same", "tags", "unlinked"]:
        bucket.put(key, key.encode(), **described)
    bucket.put_parts("large", data(5 * MIB), b"tail", **described)
    bucket.delete("marker")
    native.delete(f"{bucket.name}/unlinked")
    native.set(f"{bucket.name}/native", b"saved")
    before_backup()
    back_up(gateway, bucket)
    wanted = current(bucket)

    for key in ["large", "marker", "native", "null", "replaced", "unlinked"]:
        bucket.put(key, b"garbage")
    bucket.put("metadata", b"metadata", **{**described, "Metadata": {}})
    bucket.put_object_tagging(Key="tags", Tagging=tag_set(t="2"))
    bucket.delete("deleted")
    native.delete(f"{bucket.name}/natively deleted")
    assert len(bucket.markers(Prefix="natively")) == 1
    purged = bucket.versions(Prefix="purged")[0]
    bucket.put("purged", b"garbage")
    bucket.delete("purged", VersionId=purged)
    bucket.put("later")
    changed = sorted({*wanted, "marker", "unlinked"} - {"same"})
    check_rollback(gateway, bucket, {**wanted, "later": current(bucket)["later"]}, changed)


@pytest.mark.usefixtures("unguarded")
def test_every_kind_of_change_is_listed_and_undone(gateway: Gateway) -> None:
    check_all_changes(gateway)


def test_suspended_versioning_loses_no_null_version(gateway: Gateway, bucket: Bucket) -> None:
    bucket.set_versioning("Suspended")
    for key in ["deleted", "marker", "replaced"]:
        bucket.put(key, b"saved")
    bucket.delete("marker")
    back_up(gateway, bucket)
    wanted = current(bucket)
    bucket.delete("deleted")
    for key in ["marker", "replaced"]:
        bucket.put(key, b"newer")
    check_rollback(gateway, bucket, wanted, ["deleted", "marker", "replaced"])
    assert bucket.read("replaced", VersionId="null") == bucket.read("marker", VersionId="null") == b"newer"


def test_a_backup_from_before_versioning(gateway: Gateway, bucket: Bucket) -> None:
    for key in ["deleted", "lost", "replaced", "same"]:
        bucket.put(key, b"saved", Tagging="t=1")
    back_up(gateway, bucket)
    wanted = current(bucket)
    bucket.put("lost", b"newer")
    bucket.set_versioning().put("replaced", b"newer")
    bucket.delete("deleted")
    check_rollback(gateway, bucket, wanted, ["deleted", "lost", "replaced"])


def test_a_bucket_that_was_created_again_keeps_its_null_versions(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k", b"old")
    bucket.set_versioning().put("k", b"saved")
    bucket.put("marker")
    bucket.delete("marker")
    back_up(gateway, bucket)
    wanted = current(bucket)
    for key, version, _ in history(bucket):
        bucket.delete(key, VersionId=version)
    bucket.delete_bucket()
    bucket.create_bucket()
    for key in ["k", "marker"]:
        bucket.put(key, b"newer")
    check_rollback(gateway, bucket, wanted, ["k", "marker"])
    assert bucket.read("k", VersionId="null") == bucket.read("marker", VersionId="null") == b"newer"


def test_a_version_that_the_merge_makes_current_needs_no_copy(gateway: Gateway, versioned: Bucket) -> None:
    versioned.put("k", b"old")
    versioned.put("marker")
    newest = {"k": versioned.put("k", b"saved")["VersionId"], "marker": versioned.delete("marker")["VersionId"]}
    back_up(gateway, versioned)
    wanted = history(versioned)
    for key, version in newest.items():
        versioned.delete(key, VersionId=version)
    for flags in (["--dry-run"], ["--make-current"]):
        assert restore(gateway, versioned, *flags).returncode == 0
    assert history(versioned) == wanted


def test_the_copy_is_locked_and_no_more_public_than_its_original(gateway: Gateway, s3: S3) -> None:
    bucket = Bucket.create(s3, ObjectLockEnabledForBucket=True)
    set_ownership(bucket)
    until = from_now(days=3)
    bucket.put("locked", b"saved", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until)
    for key in ["hidden", "public"]:
        bucket.put(key, b"saved", ACL="public-read")
    back_up(gateway, bucket)
    bucket.put_object_acl(Key="hidden", ACL="private")
    rule = {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}
    bucket.put_object_lock_configuration(ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule})
    newer = {key: bucket.put(key, b"newer")["VersionId"] for key in ["hidden", "locked", "public"]}

    assert restore(gateway, bucket, "--make-current").returncode == 0
    assert [bucket.read(key) for key in newer] == [b"saved"] * 3
    assert [fetch(gateway, f"/{bucket.name}/{key}").status for key in ["hidden", "public"]] == [403, 200]
    assert bucket.head("locked")["ObjectLockRetainUntilDate"] == until
    assert bucket.head("public")["ObjectLockMode"] == "GOVERNANCE"
    with refused(403, "AccessDenied"):
        bucket.delete("locked", VersionId=newer["locked"])
    assert restore(gateway, bucket, "--make-current").stdout.startswith("0 objects restored")


@pytest.mark.usefixtures("unguarded")
def test_a_native_delete_is_made_current_after_its_marker_was_removed(gateway: Gateway, versioned: Bucket) -> None:
    versioned.put("k", b"saved")
    gateway.star("del", f"{versioned.name}/k")
    back_up(gateway, versioned)
    (marker,) = versioned.list_object_versions()["DeleteMarkers"]
    versioned.delete("k", VersionId=marker["VersionId"])
    assert versioned.read("k") == b"saved"
    check_rollback(gateway, versioned, {}, ["k"])


@pytest.mark.parametrize(("bug", "code"), [("", 1), ("restore-ignores-current", 0)])
def test_the_exit_code_shows_a_planted_bug(gateway: Gateway, versioned: Bucket, bug: str, code: int) -> None:
    versioned.put("k", b"saved")
    back_up(gateway, versioned)
    versioned.delete("k")
    assert restore(gateway, versioned, "--overwrite", bug=bug).returncode == code


def test_suspended_versioning_is_a_setting_that_differs(gateway: Gateway, versioned: Bucket) -> None:
    back_up(gateway, versioned)
    versioned.set_versioning("Suspended")
    assert restore(gateway, versioned).returncode == 1
    assert restore(gateway, versioned, "--overwrite").returncode == 0
    assert versioned.get_bucket_versioning()["Status"] == "Enabled"
