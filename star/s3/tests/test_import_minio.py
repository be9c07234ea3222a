"""Imports a real MinIO while it takes writes. `IMPORT_OBJECTS` and `IMPORT_LARGE_MIB` make it smaller."""

from __future__ import annotations

import base64
import hashlib
import itertools
import json
import os
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from botocore import UNSIGNED
from botocore.exceptions import ClientError
from buckets import Bucket, Upload, tag_set
from checks import MIB, data, from_now, refused
from gateway import single
from importing import LightClient, differences, finish, start_import
from other_servers import OLD_KEY, minio, succeeds
from policies import set_policy, statement
from times import wait_until

OBJECTS = int(os.environ.get("IMPORT_OBJECTS", "20000"))
LARGE_MIB = int(os.environ.get("IMPORT_LARGE_MIB", "2048"))
PART_MIB = 16
RUN_SECONDS = 1200


@contextmanager
def timed(what: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    print(f"{what}: {time.monotonic() - began:.1f} s", flush=True)


def fill(locked: Bucket, plain: Bucket) -> None:
    clients = [LightClient(bucket, OLD_KEY) for bucket in (locked, plain)]
    until = from_now(days=2).strftime("%Y-%m-%dT%H:%M:%S.000Z")

    def write(number: int) -> None:
        client, body = clients[number % 2], data(number % 4000, number)
        key = f"{'public' if number % 5 == 0 else 'private'}/{number % 100}/object {number}+ü%"
        headers = {"x-amz-meta-number": str(number), "content-type": "text/plain"}
        headers["content-md5"] = base64.b64encode(hashlib.md5(body).digest()).decode()
        if number % 7 == 0:
            headers.update({"x-amz-tagging": f"group={number % 3}", "cache-control": "max-age=60"})
        if number % 20 == 0:
            headers["x-amz-object-lock-mode"] = "COMPLIANCE" if number % 40 else "GOVERNANCE"
            headers["x-amz-object-lock-retain-until-date"] = until
        if number % 50 == 0:
            headers["x-amz-object-lock-legal-hold"] = "ON"
        client.send("PUT", key, "", headers, body).read()
        if number % 22 == 0:
            client.send("PUT", key, body=b"second version").read()
        if number % 66 == 0:
            client.send("DELETE", key).read()

    upload = Upload(locked, "large")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(OBJECTS)))
        numbers = range(1, LARGE_MIB // PART_MIB + 1)
        upload.complete(*pool.map(lambda number: upload.part(number, data(MIB, number) * PART_MIB), numbers))
    upload = Upload(plain, "parts with gaps", ChecksumAlgorithm="CRC32")
    upload.complete(upload.part(1, data(5 * MIB + 1), "CRC32"), upload.part(3, b"end", "CRC32"))
    for bucket in (locked, plain):
        bucket.put("folder/", b"")
    set_policy(plain, statement("Allow", "GetObject", f"{plain.name}/public/*", principal={"AWS": ["*"]}))
    plain.put_bucket_tagging(Tagging=tag_set(team="web"))
    rule = {"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 30}}
    plain.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})


def keep_writing(locked: Bucket, plain: Bucket, stop: threading.Event) -> int:
    """Overwrites, tags and deletes objects and versions. Returns the number of rounds."""
    ids: list[tuple[str, str]] = []
    for number in itertools.count():
        if stop.wait(0.2):
            break
        key = f"live/{number % 37}"
        plain.put(key, data(100, number))
        plain.delete(f"live/{number * 7 % 37}")
        ids.append((key, locked.put(key, data(100, number))["VersionId"]))
        key, version_id = ids[len(ids) // 2]
        locked.put_object_tagging(Key=key, VersionId=version_id, Tagging=tag_set(round=str(number)))
        if number % 3 == 2:
            locked.delete(key)
            key, version_id = ids.pop(0)
            locked.delete(key, VersionId=version_id)
    return number


def kill_when_imported(process: subprocess.Popen[str], bucket: Bucket, prefix: str) -> None:
    def has_arrived() -> bool:
        assert process.poll() is None, process.communicate()
        try:
            return bool(bucket.list_objects_v2(Prefix=prefix, MaxKeys=1)["KeyCount"])
        except ClientError:
            return False
        finally:
            time.sleep(0.2)

    try:
        wait_until(has_arrived, RUN_SECONDS)
    finally:
        process.kill()
    assert finish(process).code == -9


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.skipif(not shutil.which("minio"), reason="minio is not installed")
def test_a_minio_is_imported_while_it_takes_writes(tmp_path: Path) -> None:
    with minio(tmp_path) as source, single(tmp_path, "--data", "data") as target:
        old, new = source.client(OLD_KEY), target.client()
        locked, plain = Bucket.create(old, "locked", ObjectLockEnabledForBucket=True), Bucket.create(old, "plain")
        with timed(f"writing {OBJECTS} objects and one of {LARGE_MIB} MiB"):
            fill(locked, plain)
        stop = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(keep_writing, locked, plain, stop)
            try:
                for name, prefix in (("locked", "private/2"), ("plain", "private/2")):
                    with timed(f"a run that is killed in {name}"):
                        kill_when_imported(
                            start_import(target, source.endpoint, key=OLD_KEY), Bucket(new, name), prefix
                        )
                with timed("a complete run beside the writer"):
                    live = finish(start_import(target, source.endpoint, key=OLD_KEY), RUN_SECONDS)
            finally:
                stop.set()
        print(live.summary, f"after {writer.result()} rounds of writes")
        assert {kind for kind, _ in live.listed()} <= {"deleted-at-source", "changed", "failed"}, live.problems
        assert all(name.startswith("live/") or name == "lifecycle" for _, name in live.listed()), live.problems
        with timed("the last run"):
            last = finish(start_import(target, source.endpoint, "--delete", key=OLD_KEY), RUN_SECONDS)
        print(last.summary)
        assert (last.code, last.problems) == (0, []), last.errors
        assert last.summary["unchanged"] >= OBJECTS
        assert live.summary["verified_by_second_read"] == live.summary["verified_by_checksum"] == 0
        with timed("the comparison"):
            for bucket in (locked, plain):
                assert differences(bucket, Bucket(new, bucket.name), OLD_KEY)[:10] == []

        (tmp_path / "old.txt").write_text(f"{OLD_KEY.id}:{OLD_KEY.secret}")
        target.star("keys", "add", "app", "--write", "locked/", "--write", "plain/", "--credentials", "old.txt")
        moved, key = Bucket(target.client(OLD_KEY), "locked"), "public/0/object 0+ü%"
        oldest = locked.versions(Prefix=key)[-1]
        assert moved.read(key, VersionId=oldest) == locked.read(key, VersionId=oldest)
        with refused(403):
            moved.delete(key, VersionId=oldest)
        moved.put(key, b"after the move")
        assert moved.read(key) == b"after the move"
        anonymous = Bucket(target.client(signature_version=UNSIGNED), "plain")
        assert anonymous.read("public/5/object 5+ü%") == data(5, 5)
        with refused(403):
            anonymous.read("private/1/object 1+ü%")
    shutil.rmtree(tmp_path / "data")


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("minio"), reason="minio is not installed")
def test_the_null_versions_of_a_minio_are_followed(tmp_path: Path) -> None:
    with minio(tmp_path) as source, single(tmp_path, "--data", "data") as target:
        bucket = Bucket.create(source.client(OLD_KEY))

        def check() -> None:
            done = finish(start_import(target, source.endpoint, "--delete", key=OLD_KEY))
            assert (done.code, done.problems) == (0, []), done.errors
            assert differences(bucket, Bucket(target.client(), bucket.name), OLD_KEY) == []

        for key in "abc":
            bucket.put(key)
        check()
        bucket.set_versioning()
        bucket.put("a", b"versioned")
        bucket.delete("c", VersionId="null")
        check()
        bucket.set_versioning("Suspended")
        bucket.put("a", b"null again")
        bucket.delete("b")
        check()


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("minio"), reason="minio is not installed")
def test_callers_keep_the_access_that_a_minio_gives(tmp_path: Path) -> None:
    def access(bucket: Bucket) -> list[bool]:
        reads = [succeeds(partial(bucket.read, key)) for key in ("open", "secret/k")]
        return [*reads, succeeds(partial(bucket.put, "new")), succeeds(bucket.keys)]

    with minio(tmp_path) as source, single(tmp_path, "--data", "data") as target:
        bucket = Bucket.create(source.client(OLD_KEY), "media")
        for key in ("open", "secret/k"):
            bucket.put(key)
        application, stranger = target.add_key("--write", "media/"), target.add_key("--read", "other/")

        def check(*statements: tuple[str, str, str, str]) -> list[tuple[str, str]]:
            policy = [
                {"Effect": effect, "Principal": {"AWS": [who]}, "Action": [what], "Resource": [f"arn:aws:s3:::{where}"]}
                for effect, who, what, where in statements
            ]
            bucket.put_bucket_policy(Policy=json.dumps({"Version": "2012-10-17", "Statement": policy}))
            done = finish(start_import(target, source.endpoint, "--delete", key=OLD_KEY))
            old, new = (Bucket(server.client(signature_version=UNSIGNED), "media") for server in (source, target))
            assert access(old) == access(new) == [True, len(statements) == 2, False, False]
            assert access(Bucket(target.client(application), "media")) == [True] * 4
            assert access(Bucket(target.client(stranger), "media")) <= access(new)
            return done.listed()

        public, no_writes = ("Allow", "*", "s3:GetObject", "media/*"), ("Deny", "*", "s3:PutObject", "media/*")
        secret = ("Deny", "*", "s3:GetObject", "media/secret/*")
        assert check(public, no_writes) == check(public, no_writes, secret) == []
        assert check(public, secret, ("Allow", stranger.id, "s3:*", "media/*")) == [("unsupported", "policy")]
        assert check(public, no_writes) == check(public, secret, ("Allow", "*", "s3:GetObjectVersion", "media/*")) == []
        assert check(public, no_writes) == []
        assert check(public, no_writes, ("Deny", "*", "s3:GetObjectVersion", "media/secret/*")) == []
        assert check(public, ("Allow", "*", "s3:DeleteObjectVersion", "media/*")) == [("unsupported", "policy")]
        for server in (source, target):
            with refused(403):
                Bucket(server.client(signature_version=UNSIGNED), "media").delete("open", VersionId="null")


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("minio"), reason="minio is not installed")
def test_the_conditions_and_version_limits_of_a_minio_are_imported(tmp_path: Path) -> None:
    with minio(tmp_path) as source, single(tmp_path, "--data", "data") as target:
        bucket = Bucket.create(source.client(OLD_KEY), "media").set_versioning()
        keys = ["near", "far", "tagged", "other"]
        for key in keys:
            bucket.put(key, Tagging=f"name={key}")
        allows = [
            statement("Allow", "ListAllMyBuckets GetBucketNotification", "*"),
            statement("Allow", "GetObject", "media/near", Condition={"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}}),
            statement("Allow", "GetObject", "media/far", Condition={"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}),
            statement("Allow", "GetObject", "*", Condition={"StringEquals": {"s3:ExistingObjectTag/name": "tagged"}}),
        ]
        set_policy(bucket, *allows)
        limit = {"NoncurrentVersionExpiration": {"NewerNoncurrentVersions": 2}}
        rule = {"ID": "newest", "Status": "Enabled", "Filter": {"Prefix": "logs/"}, **limit}
        bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})
        done = finish(start_import(target, source.endpoint, key=OLD_KEY))
        assert (done.code, done.problems) == (0, []) and "--trusted-proxy" in done.errors, done.errors
        assert Bucket(target.client(), "media").get_bucket_lifecycle_configuration()["Rules"] == [rule]
        for server in (source, target):
            anonymous = Bucket(server.client(signature_version=UNSIGNED), "media")
            assert [key for key in keys if succeeds(partial(anonymous.read, key))] == ["near", "tagged"]


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("minio"), reason="minio is not installed")
def test_the_manual_finds_the_keys_that_a_minio_hides(tmp_path: Path) -> None:
    manual = (Path(__file__).parents[3] / "docs/use/s3-import.md").read_text()
    (search,) = [line for line in manual.splitlines() if line.startswith("find ")]
    with minio(tmp_path) as source, single(tmp_path, "--data", "data") as target:
        plain = Bucket.create(source.client(OLD_KEY), "plain")
        versioned = Bucket.create(source.client(OLD_KEY), "versioned").set_versioning()
        keys = ["a/b ü", "a/line\nbreak", "a/deep/er", "a/folder/", "a"]
        for bucket in (plain, versioned):
            for key in keys:
                bucket.put(key, b"" if key.endswith("/") else key.encode())
        versioned.delete("a")
        assert (plain.keys(), versioned.keys()) == (["a"], [])
        subprocess.run(search, shell=True, cwd=source.directory / "data", check=True)
        words = [source.endpoint, "--delete", "--keys", str(source.directory / "keys.txt")]
        done = finish(start_import(target, *words, key=OLD_KEY))
        assert {(it["kind"], it["bucket"]) for it in done.problems} == {("unsupported", "versioned")}
        done = finish(start_import(target, *words, "--skip", "versioned:unlisted-versions", key=OLD_KEY))
        assert (done.code, done.summary["copied"]) == (0, 0)
        for bucket, present in ((plain, keys), (versioned, keys[:-1])):
            copy = Bucket(target.client(), bucket.name)
            assert copy.keys() == sorted(present)
            assert all(copy.read(key) == bucket.read(key) for key in present)
        for bucket in (plain, versioned):
            for key in keys[:3]:
                bucket.put_object_tagging(Key=key, Tagging=tag_set(a="1"))
        done = finish(start_import(target, source.endpoint, "--skip", "unlisted-versions", key=OLD_KEY))
        assert (done.code, done.summary["updated"]) == (0, 6), done.problems
