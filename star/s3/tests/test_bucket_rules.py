"""Tests that a bucket's versioning, lock, quota and lifecycle rules bind native clients and Star's own commands."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import starstore
from buckets import Bucket
from checks import KIB, MIB, data
from cluster import closed_cluster
from gateway import STAR, Gateway, single, unique_name
from migrate_data import unpack
from policies import NativeConnection
from ports import free_ports
from times import TIMEOUT, wait_until

REASON = "has versioning, object lock, a quota or lifecycle rules"
PROBES = 24
EXPIRY = {"Rules": [{"Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 9}}]}
RULES: dict[str, Callable[[Gateway, Bucket], object]] = {
    "versioning": lambda _, bucket: bucket.set_versioning(),
    "quota": lambda gateway, bucket: gateway.star("s3", "quota", bucket.name, "--objects", "100"),
    "lifecycle": lambda _, bucket: bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration=EXPIRY),
}


def attempt(gateway: Gateway, *words: str) -> subprocess.CompletedProcess[str]:
    command = gateway.star_command(*words)
    return subprocess.run(command, cwd=gateway.directory, capture_output=True, text=True, timeout=TIMEOUT)


def accepted(store: starstore.Client, bucket: str) -> int:
    """Returns how many native writes a bucket takes, of keys in several shards."""
    count = 0
    for number in range(PROBES):
        try:
            store.set(f"{bucket}/probe{number}", b"")
            count += 1
        except starstore.AccessDeniedError as error:
            assert REASON in str(error)
    return count


@pytest.mark.parametrize("rule", RULES)
def test_every_kind_of_native_write_is_refused(gateway: Gateway, bucket: Bucket, rule: str) -> None:
    key = f"{bucket.name}/k"
    store = gateway.native()
    version = store.set(key, b"old")
    RULES[rule](gateway, bucket)
    assert accepted(store, bucket.name) == 0
    writes: list[Callable[[], object]] = [
        lambda: store.set(key, b"new", if_version=version),
        lambda: store.set(key, data(MIB)),
        lambda: store.set(key, b"new", content_type="a/b"),
        lambda: store.set(key, data(9 * MIB), content_type="a/b"),
        lambda: store.set_many({key: b"new"}),
        lambda: store.delete(key),
        lambda: store.delete_prefix(f"{bucket.name}/"),
    ]
    for write in writes:
        with pytest.raises(starstore.AccessDeniedError, match=REASON):
            write()
    raw = NativeConnection(gateway, gateway.add_key("--write", f"{bucket.name}/"))
    for kind in ("SET", "PUT"):
        assert raw.ask({"type": kind, "key": key, "value": "new"}) == "FORBIDDEN"
    assert raw.ask({"type": "DELETE", "key": key}) == "FORBIDDEN"
    assert raw.ask({"type": "DELETE_PREFIX", "prefix": key}) == "FORBIDDEN"
    assert store[key] == b"old"
    assert accepted(store, f"{bucket.name}-other") == PROBES
    bucket.put("k", b"new")
    bucket.delete("k")


@pytest.mark.usefixtures("unguarded")
def test_that_check_finds_a_missing_guard(gateway: Gateway, versioned: Bucket) -> None:
    assert accepted(gateway.native(), versioned.name) == PROBES


def test_a_guard_begins_and_ends_with_the_rules_at_every_server(tmp_path: Path) -> None:
    with closed_cluster(tmp_path, 3, {}) as cluster, cluster.gateway() as gateway:
        bucket, store = Bucket.create(gateway.s3), cluster.native()
        for _ in range(2):
            bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration=EXPIRY)
            assert accepted(store, bucket.name) == 0
            bucket.delete_bucket_lifecycle()
            assert accepted(store, bucket.name) == PROBES
        locked = Bucket.create(gateway.s3, ObjectLockEnabledForBucket=True)
        assert accepted(store, locked.name) == 0
        locked.delete_bucket()
        assert accepted(store, locked.name) == PROBES


def test_guards_outlast_a_restart_and_follow_a_restore(tmp_path: Path) -> None:
    with single(tmp_path, "--data", "data") as gateway:
        Bucket.create(gateway.client(), "docs").set_versioning().put("k")
        gateway.star("backup", "file")
    with single(tmp_path, "--data", "data") as gateway:
        assert accepted(gateway.native(), "docs") == 0
    with single(tmp_path, "--data", "new") as gateway:
        gateway.star("restore", "file")
        assert accepted(gateway.native(), "docs") == 0


def test_guards_hold_while_their_keys_are_only_on_disk(tmp_path: Path) -> None:
    flags = ("--data", "data", "--set=store.capacity_bytes=8MiB", "--set=limits.value_bytes_max=1MiB")
    with single(tmp_path, *flags) as gateway:
        Bucket.create(gateway.client(), "docs").set_versioning()
        store = gateway.native()
        for batch in range(24):
            store.set_many({f"{batch}-{number:0500}": b"" for number in range(500)})
        indexes = json.loads(attempt(gateway, "status", "--json").stdout)["storage"]["key_indexes"]
        assert sum(index["cold_keys"] for index in indexes.values()) > 0
        assert accepted(store, "docs") == 0
    with single(tmp_path, *flags) as gateway:
        assert accepted(gateway.native(), "docs") == 0
        Bucket(gateway.client(), "docs").delete_bucket()
        assert accepted(gateway.native(), "docs") == PROBES


def test_the_buckets_of_an_earlier_release_get_guards(tmp_path: Path) -> None:
    unpack(tmp_path)
    with single(tmp_path, "--data", "data") as gateway:
        assert [accepted(gateway.native(), name) for name in ("history", "suspended", "locked")] == [0, 0, 0]


@contextmanager
def server_alone(data: Path, bug: str) -> Iterator[Callable[..., subprocess.CompletedProcess[str]]]:
    """Serves a data directory of `--single` without a gateway. Yields `star` with a writer's key."""
    address = f"127.0.0.1:{free_ports(1)}"
    settings = [f'cluster.servers=[{{name="a",addr="{address}"}}]', "store.directory=store"]
    settings += [
        "store.capacity_bytes=256MiB",
        "journal.sync=always",
        "control.directory=control",
        "journal.directory=journal",
    ]
    star = [STAR, "--config=config.toml", *(f"--set={setting}" for setting in settings)]

    def run(*words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*star, *words], cwd=data, capture_output=True, text=True, timeout=TIMEOUT)

    command = [*star, "serve", "--name=a", "--until-stdin-closes"]
    with subprocess.Popen(command, cwd=data, env={**os.environ, "STAR_PLANTED_BUG": bug}, stdin=subprocess.PIPE):
        wait_until(lambda: run("get", "plain/k").stdout == "plain")
        name = unique_name()
        assert run("keys", "add", name, "--write", "").returncode == 0
        yield lambda *words: run("--key-file", f"{name}.key", *words)


def test_no_native_write_passes_before_an_upgrade_has_set_the_guards(tmp_path: Path) -> None:
    unpack(tmp_path)
    # It stops before it has set any guard.
    with server_alone(tmp_path / "data", "upgrade-sets-no-guards") as star:
        assert star("put", "outside of buckets", "v").returncode == 0
        assert "after an upgrade" in star("put", "locked/k", "v", "--timeout=2s").stderr
    with server_alone(tmp_path / "data", "") as star:
        for name in ("history", "suspended", "locked"):
            assert REASON in star("put", f"{name}/k", "v").stderr
        assert star("put", "plain/k", "v").returncode == 0


def test_commands_keep_versions_and_apply_the_retention(gateway: Gateway, tmp_path: Path) -> None:
    bucket = Bucket.create(gateway.client(), ObjectLockEnabledForBucket=True)
    rule = {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}
    bucket.put_object_lock_configuration(ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule})
    key, file, values = f"{bucket.name}/k", tmp_path / "file", [data(size) for size in (9, 600 * KIB, 9 * MIB)]
    for value in values:
        file.write_bytes(value)
        gateway.star("put", key, f"@{file}")
        gateway.star("cp", str(file), f"star://{key}")
    gateway.star("delete", key)
    assert bucket.keys() == [] and len(bucket.markers()) == 1
    kept = [bucket.read("k", VersionId=version) for version in reversed(bucket.versions())]
    assert kept == [value for value in values for _ in range(2)]
    assert {bucket.head("k", VersionId=one)["ObjectLockMode"] for one in bucket.versions()} == {"GOVERNANCE"}
    assert attempt(gateway, "delete", key).returncode == 3
    assert "lifecycle rule instead" in attempt(gateway, "put", key, "v", "--ttl", "1h").stderr


def test_conditional_commands_have_one_winner(gateway: Gateway, versioned: Bucket) -> None:
    key = f"{versioned.name}/k"
    condition = ["--if-absent"]
    for _ in range(2):
        with ThreadPoolExecutor() as pool:
            futures = [pool.submit(attempt, gateway, "--json", "put", key, "v", *condition) for _ in range(4)]
        results = sorted((future.result() for future in futures), key=lambda done: done.returncode)
        assert [done.returncode for done in results] == [0, 4, 4, 4]
        condition = ["--if-version", str(json.loads(results[0].stdout)["version"])]
    assert attempt(gateway, "delete", key, "--if-version", "999999").returncode == 4
    gateway.star("delete", key, *condition)
    assert len(versioned.versions()) == 2


def test_sync_adds_versions_only_for_changes(gateway: Gateway, versioned: Bucket, tmp_path: Path) -> None:
    for name in "abc":
        (tmp_path / name).write_text(name)
        os.utime(tmp_path / name, (1e9, 1e9))
    for _ in range(2):
        gateway.star("sync", str(tmp_path), f"star://{versioned.name}")
    (tmp_path / "a").unlink()
    gateway.star("sync", "--delete", str(tmp_path), f"star://{versioned.name}")
    assert (versioned.keys(), len(versioned.versions()), len(versioned.markers())) == (["b", "c"], 3, 1)
    gateway.star("delete", "--prefix", f"{versioned.name}/")
    assert (versioned.keys(), len(versioned.versions()), len(versioned.markers())) == ([], 3, 3)


def test_commands_obey_a_quota(gateway: Gateway, bucket: Bucket, tmp_path: Path) -> None:
    gateway.star("s3", "quota", bucket.name, "--objects", "3")
    for number in range(10):
        (tmp_path / str(number)).write_text("data")
    done = attempt(gateway, "sync", str(tmp_path), f"star://{bucket.name}")
    assert done.returncode == 1 and "raise the quota" in done.stderr and len(bucket.keys()) == 3
    assert attempt(gateway, "put", f"{bucket.name}/more", "v").returncode == 1
    gateway.star("delete", f"{bucket.name}/{bucket.keys()[0]}")
    gateway.star("put", f"{bucket.name}/more", "v")


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("prefix", ["{}/", ""])
def test_a_command_without_admin_rights_is_told_what_to_use(
    gateway: Gateway, bucket: Bucket, rule: str, prefix: str
) -> None:
    name = unique_name()
    gateway.add_key("--write", prefix.format(bucket.name), name=name)
    bucket.put("k", b"old")
    RULES[rule](gateway, bucket)
    for words in (["put", f"{bucket.name}/k", "new"], ["delete", f"{bucket.name}/k"]):
        done = attempt(gateway, "--key-file", f"{name}.key", *words)
        assert done.returncode == 1 and REASON in done.stderr and "S3 client" in done.stderr
    assert bucket.read("k") == b"old" and len(bucket.versions()) == 1
