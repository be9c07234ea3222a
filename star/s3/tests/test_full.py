"""Tests that deletes, lifecycle rules and listings work, and return space, when a disk or the memory is full."""

from __future__ import annotations

import itertools
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import pytest
import starstore
from buckets import Bucket, Upload
from checks import KIB, MIB, data, outcome, refused
from gateway import ADMIN, FLAGS, STAR, Gateway, running, single
from times import wait_until

pytestmark = pytest.mark.extended

OLD = data(300 * KIB)
FAST_DAYS = ("--lifecycle-day", "1s")
SMALL_MEMORY = ("--set=journal.sync=off", "--set=limits.value_bytes_max=1MiB")


class SmallDisk:
    """A file system of 120 MiB in the mount namespace of another process."""

    def __init__(self, directory: Path, pid: int) -> None:
        self.directory = directory
        self.pid = pid
        self.foreign = Path(f"/proc/{pid}/root{directory}/disk/foreign")
        self.foreign.mkdir()

    def gateway(self) -> AbstractContextManager[Gateway]:
        enter = ["nsenter", f"--target={self.pid}", "--user", "--mount", "--preserve-credentials"]
        star = [STAR, "s3", "--single", "--data", f"{self.directory}/disk/data", *FLAGS, *FAST_DAYS]
        return running([*enter, *star], self.directory, ADMIN.environment())

    def take_all_bytes(self) -> None:
        for size in (MIB, 1):
            with suppress(OSError), (self.foreign / "bytes").open("ab", buffering=0) as file:
                while file.write(bytes(size)):
                    pass

    def take_all_inodes(self) -> None:
        with suppress(OSError):
            for number in itertools.count():
                (self.foreign / str(number)).touch()


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[SmallDisk]:
    (tmp_path / "disk").mkdir()
    script = "mount -t tmpfs -o size=120m,nr_inodes=200 none disk && echo mounted && cat"
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", script]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not (holder.stdout and holder.stdout.readline()):
            pytest.skip("needs user namespaces")
        yield SmallDisk(tmp_path, holder.pid)


def prepare(gateway: Gateway) -> None:
    """Writes one of each thing that can be deleted."""
    s3 = gateway.client()
    versioned = Bucket.create(s3, "versioned").set_versioning()
    for key, body in [("marked", OLD), ("replaced", OLD), ("replaced", b"new"), ("current", b"current")]:
        versioned.put(key, body)
    versioned.delete("marked")
    plain = Bucket.create(s3, "plain")
    for key in "abc":
        plain.put(key)
    Upload(plain, "upload").part(1, OLD)


def fill(bucket: Bucket, *sizes: int) -> None:
    for size in sizes:
        while outcome(lambda: bucket.put("fill", data(size))) == "OK":  # noqa: B023
            pass


def fill_memory(gateway: Gateway) -> None:
    native = gateway.native()
    for size in (8 * KIB, 100):
        with suppress(starstore.StoreFullError):
            for number in itertools.count():
                native.set(f"star/{size}-{number}", bytes(size))


def delete_everything(gateway: Gateway) -> None:
    s3 = gateway.client()
    versioned = Bucket(s3, "versioned")
    plain = Bucket(s3, "plain")
    versioned.delete("marked", VersionId=versioned.markers()[0])
    versioned.delete("replaced", VersionId=versioned.versions(Prefix="replaced")[0])
    assert versioned.read("marked") == versioned.read("replaced") == OLD
    assert versioned.delete("current")["DeleteMarker"]

    plain.delete("a")
    assert "Errors" not in plain.delete_objects(Delete={"Objects": [{"Key": "b"}, {"Key": "c"}]})
    (upload,) = plain.listed("list_multipart_uploads", "Uploads", "UploadId")
    plain.abort_multipart_upload(Key="upload", UploadId=upload)
    assert plain.keys() == plain.uploads() == []
    plain.delete_bucket()

    expire = {"Expiration": {"Days": 1}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
    rule = {"Status": "Enabled", "Filter": {"Prefix": "marked"}, **expire}
    versioned.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})
    wait_until(lambda: not versioned.versions(Prefix="marked"))

    pages = versioned.pages("list_object_versions")
    entries = [entry for page in pages for kind in ("Versions", "DeleteMarkers") for entry in page.get(kind, [])]
    objects = [{"Key": entry["Key"], "VersionId": entry["VersionId"]} for entry in reversed(entries)]
    assert "Errors" not in versioned.delete_objects(Delete={"Objects": objects})
    versioned.delete_bucket()


def wait_for_space(gateway: Gateway) -> None:
    bucket = Bucket(gateway.client(), "star")
    wait_until(lambda: outcome(lambda: bucket.put("new", data(MIB))) == "OK")


def test_a_disk_that_versions_have_filled_can_be_emptied_after_a_restart(disk: SmallDisk) -> None:
    with disk.gateway() as gateway:
        prepare(gateway)
        fill(Bucket(gateway.client(), "versioned"), 4 * MIB)
    with disk.gateway() as gateway:
        delete_everything(gateway)
        wait_for_space(gateway)


@pytest.mark.parametrize("take_all", [SmallDisk.take_all_bytes, SmallDisk.take_all_inodes])
def test_deletes_work_on_a_disk_that_another_program_has_filled(
    disk: SmallDisk, take_all: Callable[[SmallDisk], None]
) -> None:
    with disk.gateway() as gateway:
        prepare(gateway)
    take_all(disk)
    with disk.gateway() as gateway:
        delete_everything(gateway)
        for path in disk.foreign.iterdir():
            path.unlink()
        wait_for_space(gateway)


@pytest.mark.parametrize(("setting", "size"), [("capacity_bytes=8MiB", 200 * KIB), ("entries_max=80", 1)])
def test_a_full_memory_can_be_emptied(tmp_path: Path, setting: str, size: int) -> None:
    with single(tmp_path, *FAST_DAYS, *SMALL_MEMORY, f"--set=store.{setting}") as gateway:
        prepare(gateway)
        fill(Bucket(gateway.client(), "versioned"), size)
        fill_memory(gateway)
        delete_everything(gateway)
        wait_for_space(gateway)


def test_removing_delete_markers_cannot_use_up_the_reserve(tmp_path: Path) -> None:
    with single(tmp_path, *SMALL_MEMORY, "--set=store.capacity_bytes=4MiB") as gateway:
        bucket = Bucket.create(gateway.client()).set_versioning()
        for number in range(20):
            bucket.put(str(number), data(40 * KIB))
            bucket.delete(str(number))
        fill_memory(gateway)
        with refused(503, "SlowDown") as raised:
            for marker in bucket.list_object_versions()["DeleteMarkers"]:
                bucket.delete(marker["Key"], VersionId=marker["VersionId"])
        assert "Delete older versions first" in str(raised.value) and bucket.keys()
        for kind in ("Versions", "DeleteMarkers"):
            for entry in bucket.list_object_versions()[kind]:
                bucket.delete(entry["Key"], VersionId=entry["VersionId"])
        bucket.delete_bucket()
