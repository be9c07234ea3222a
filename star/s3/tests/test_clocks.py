"""Tests that one wrong clock of a server, a gateway or a command deletes, unlocks and postpones nothing."""

from __future__ import annotations

import json
import os
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path

import pytest
import starstore
from buckets import Bucket, Upload
from checks import from_now, refused
from gateway import ADMIN, FLAGS, STAR, Gateway, run, running, single
from ports import free_ports
from times import TIMEOUT, wait_until

pytestmark = pytest.mark.extended

DAY = 86_400
#: The error of a gateway's clock. Signatures tolerate it.
SKEW = 600
KEYS = range(6)


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("clock") / "wrong_clock.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", path, Path(__file__).with_name("wrong_clock.c")], check=True)
    return path


class Clock:
    """The wall clock of the processes that have its `variables`."""

    def __init__(self, library: Path, file: Path) -> None:
        self.file = file
        self.variables = {"LD_PRELOAD": str(library), "CLOCK_FILE": str(file)}
        file.write_bytes(bytes(8))

    def shift(self, ahead_seconds: int) -> None:
        with self.file.open("r+b") as file:
            file.write(struct.pack("q", ahead_seconds))


@pytest.fixture
def clock(library: Path, tmp_path: Path) -> Clock:
    return Clock(library, tmp_path / "clock")


class Servers(ExitStack):
    """A cluster in which the server `a` has the wrong clock, and `w` is a witness."""

    def __init__(self, directory: Path, clock: Clock, names: str, settings: list[str]) -> None:
        super().__init__()
        self.directory = directory
        self.clock = clock
        self.addrs = {name: f"127.0.0.1:{free_ports(2)}" for name in names}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        shm = self.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        listed = ", ".join(
            f'{{ name = "{name}", addr = "{addr}", witness = {json.dumps(name == "w")} }}'
            for name, addr in self.addrs.items()
        )
        lines = [f"cluster.servers = [{listed}]", f'store.directory = "{shm}"', 'store.capacity_bytes = "64 MiB"']
        lines += ['admin.listen = "off"', 'control.lease_ttl_ms = "3 s"', *settings]
        (directory / "config.toml").write_text("\n".join(lines))

    def start(self, names: str, is_complete: bool = True) -> None:
        for name in names:
            environment = {**os.environ, **(self.clock.variables if name == "a" else {})}
            with (self.directory / f"{name}.log").open("a") as log:
                command = [STAR, "--config", "config.toml", "serve", "--name", name]
                process = subprocess.Popen(command, cwd=self.directory, env=environment, stderr=log)
            self.processes[name] = self.enter_context(process)
            self.callback(process.kill)
        if is_complete:
            wait_until(lambda: self.status("--check").returncode == 0)

    def stop(self, name: str) -> None:
        self.processes[name].terminate()
        self.processes[name].wait(TIMEOUT)

    def status(self, *flags: str) -> subprocess.CompletedProcess[str]:
        return self.star("status", *flags)

    def star(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [STAR, "--config", "config.toml", *words]
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True, timeout=TIMEOUT)

    def wrong_clocks(self) -> list[str]:
        problems = json.loads(self.status("--json").stdout)["health"].get("advice", [])
        return [name for problem in problems if problem["kind"] == "clock" for name in problem["servers"]]

    def connect(self) -> starstore.Client:
        return starstore.connect(self.addrs["a"], timeout=TIMEOUT)


def is_now(moment: datetime | None) -> bool:
    return moment is not None and abs(moment.timestamp() - time.time()) < SKEW / 2


def check_lifetimes(store: starstore.Client, round_name: str) -> None:
    """Checks that short lifetimes end, and that long ones neither end nor get a wrong deadline."""
    for key in KEYS:
        store.set(f"long/{round_name}/{key}", b"", ttl=SKEW / 4)
        store.set(f"short/{key}", b"", ttl=0.2)
        info = store.stat(f"long/{round_name}/{key}")
        assert info and is_now(info.modified) and is_now(info.expires)
    wait_until(lambda: not list(store.keys("short/")))
    assert all(f"long/{name}/{key}" in store for name in ("first", round_name) for key in KEYS)


@pytest.mark.parametrize(
    ("names", "settings", "error"),
    [
        ("abw", [], 400 * DAY),
        ("abw", [], -400 * DAY),
        ("abc", ["cluster.replicas = 1"], 400 * DAY),
    ],
    ids=["witness-ahead", "witness-behind", "one-replica"],
)
def test_one_wrong_clock_changes_no_lifetime(
    tmp_path: Path, clock: Clock, names: str, settings: list[str], error: int
) -> None:
    with Servers(tmp_path, clock, names, settings) as servers:
        servers.start(names)
        store = servers.connect()
        check_lifetimes(store, "first")
        servers.stop("a")
        clock.shift(error)
        servers.start("a")
        wait_until(lambda: servers.wrong_clocks() == ["a"])
        check_lifetimes(store, "wrong")
        if "w" in names:
            # This makes the server with the wrong clock the leader again.
            servers.stop("b")
            servers.start("b")
            check_lifetimes(store, "leading")
            servers.stop("w")
            check_lifetimes(store, "without the witness")
        clock.shift(0)
        wait_until(lambda: not servers.wrong_clocks())
        check_lifetimes(store, "corrected")


@pytest.mark.parametrize("error", [400 * DAY, -400 * DAY])
def test_a_wrong_clock_that_starts_while_a_server_is_down_changes_no_lifetime(
    tmp_path: Path, clock: Clock, error: int
) -> None:
    with Servers(tmp_path, clock, "abc", []) as servers:
        servers.start("abc")
        store = servers.connect()
        check_lifetimes(store, "first")
        servers.stop("c")
        servers.stop("a")
        clock.shift(error)
        servers.start("a", is_complete=False)
        wait_until(lambda: "a" in servers.wrong_clocks())
        check_lifetimes(store, "wrong")


def test_a_wrong_clock_does_not_take_over_when_the_other_servers_are_removed(tmp_path: Path, clock: Clock) -> None:
    with Servers(tmp_path, clock, "abc", []) as servers:
        servers.start("abc")
        check_lifetimes(servers.connect(), "first")
        clock.shift(400 * DAY)
        wait_until(lambda: servers.wrong_clocks() == ["a"])
        for name in "cb":
            servers.star("server", "drain", name).check_returncode()
            servers.stop(name)
            servers.star("server", "remove", name).check_returncode()
        wait_until(lambda: "which the server ignores" in servers.status().stdout)
        check_lifetimes(servers.connect(), "alone")


@pytest.mark.parametrize("names", ["ab", "abc"])
def test_of_two_known_clocks_the_wrong_one_dates_no_write(tmp_path: Path, clock: Clock, names: str) -> None:
    with Servers(tmp_path, clock, names, []) as servers:
        servers.start(names)
        check_lifetimes(servers.connect(), "first")
        if "c" in names:
            servers.stop("c")
        clock.shift(400 * DAY)
        for name in "ab":
            servers.stop(name)
            servers.start(name, is_complete=False)
            wait_until(lambda: servers.star("put", "probe", "v").returncode == 0 and "a" in servers.wrong_clocks())
        for name in "ab":
            check_lifetimes(starstore.connect(servers.addrs[name], timeout=TIMEOUT), name)


def test_a_clock_that_was_outvoted_stays_so_after_a_recovery(tmp_path: Path, clock: Clock) -> None:
    with Servers(tmp_path, clock, "abc", []) as servers:
        servers.start("abc")
        check_lifetimes(servers.connect(), "first")
        clock.shift(400 * DAY)
        wait_until(lambda: list(tmp_path.rglob("clock-ahead")))
        for process in servers.processes.values():
            process.kill()
            process.wait()
        assert "only the clock of server a" in servers.star("server", "recover", "--name=a", "--others-stopped").stderr
        servers.start("a")
        wait_until(lambda: "which the server ignores" in servers.status().stdout)
        check_lifetimes(servers.connect(), "alone")
        clock.shift(0)
        wait_until(lambda: not list(tmp_path.rglob("clock-ahead")))


def test_a_server_that_has_started_with_a_wrong_clock_is_not_left_alone(tmp_path: Path, clock: Clock) -> None:
    with Servers(tmp_path, clock, "ab", []) as servers:
        servers.start("ab")
        check_lifetimes(servers.connect(), "first")
        servers.stop("b")
        servers.stop("a")
        clock.shift(400 * DAY)
        servers.start("a", is_complete=False)
        wait_until(lambda: servers.star("put", "probe", "v").returncode == 0)
        assert "correct the wrong clock" in servers.star("server", "remove", "b").stderr
        clock.shift(0)
        wait_until(lambda: servers.star("server", "remove", "b").returncode == 0)
        check_lifetimes(servers.connect(), "alone")


def test_a_rollback_keeps_a_key_whose_version_is_dated_in_the_future(tmp_path: Path, clock: Clock) -> None:
    with Servers(tmp_path, clock, "a", []) as servers:
        environment = {**os.environ, "STAR_S3_ACCESS_KEY": ADMIN.id, "STAR_S3_SECRET_KEY": ADMIN.secret}
        command = [str(STAR), "--config", "config.toml", "s3", *FLAGS]
        for value, error in ((b"old", 0), (b"good", 400 * DAY)):
            clock.shift(error)
            servers.start("a")
            with running(command, tmp_path, environment) as gateway:
                if not error:
                    Bucket.create(gateway.client(), "docs").set_versioning()
                Bucket(gateway.client(), "docs").put("k", value)
            servers.stop("a")
        clock.shift(0)
        servers.start("a")
        done = servers.star("s3", "rollback", "docs", "--to", "0s")
        assert done.returncode == 1 and "dated in the future" in done.stdout, done
        assert servers.star("get", "docs/k").stdout == "good"


def test_a_backup_and_a_prune_on_a_clock_that_is_ahead_remove_no_run_early(
    right: Gateway, clock: Clock, tmp_path: Path
) -> None:
    def star(*words: str) -> str:
        variables = {"STAR_REPO": str(tmp_path / "repository"), "STAR_REPO_PASSPHRASE": "test-passphrase"}
        return run(right.star_command(*words), right.directory, {**os.environ, **clock.variables, **variables})

    right.native().set("dated", b"")
    star("repo", "init")
    for days in (0, 1, 2, 3):
        clock.shift(days * DAY)
        star("backup", "--prefix", "dated")
    assert json.loads(star("repo", "prune", "--keep-daily=1", "--json"))["removed"] == []


def test_a_single_server_ignores_a_jump_ahead(tmp_path: Path, clock: Clock) -> None:
    with Servers(tmp_path, clock, "a", []) as servers:
        servers.start("a")
        store = servers.connect()
        check_lifetimes(store, "first")
        clock.shift(400 * DAY)
        wait_until(lambda: servers.wrong_clocks() == ["a"])
        check_lifetimes(store, "wrong")
        clock.shift(0)
        servers.stop("a")
        servers.start("a")
        check_lifetimes(store, "corrected")


def test_a_single_server_that_starts_in_the_past_accepts_the_correction(tmp_path: Path, clock: Clock) -> None:
    clock.shift(-3650 * DAY)
    with Servers(tmp_path, clock, "a", []) as servers:
        servers.start("a")
        store = servers.connect()
        clock.shift(0)
        wait_until(lambda: store.set("probe", b"") and (info := store.stat("probe")) and is_now(info.modified))
        check_lifetimes(store, "first")


@pytest.fixture(scope="module")
def right(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    """A gateway with the right clock. It applies lifecycle rules only at its start."""
    with single(tmp_path_factory.mktemp("right")) as gateway:
        yield gateway


@pytest.mark.parametrize("error", [SKEW, -SKEW])
def test_a_gateway_uses_the_time_of_the_cluster(right: Gateway, clock: Clock, error: int) -> None:
    clock.shift(error)
    environment = {**os.environ, **clock.variables, "STAR_S3_ACCESS_KEY": ADMIN.id, "STAR_S3_SECRET_KEY": ADMIN.secret}
    with running(right.star_command("s3", *FLAGS, "--lifecycle-day", "1s"), right.directory, environment) as wrong:
        bucket = Bucket.create(wrong.client(), ObjectLockEnabledForBucket=True)
        lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": from_now(seconds=SKEW / 2)}
        locked = bucket.put("k", b"", **lock)["VersionId"]
        with refused(403):
            bucket.delete("k", VersionId=locked)
        with refused(403):
            bucket.put_object_retention(Key="k", VersionId=locked, Retention={})
        with refused(400):
            bucket.put("k", b"", **{**lock, "ObjectLockRetainUntilDate": from_now(seconds=-60)})
        bucket.put("k")
        bucket.put("young")
        bucket.put("~")
        upload = Upload(bucket, "upload")
        upload.part(1)
        assert is_now(bucket.head("young")["LastModified"])
        assert is_now(bucket.list_multipart_uploads()["Uploads"][0]["Initiated"])
        days = SKEW // 2
        actions = [
            ("k", {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}}),
            ("young", {"Expiration": {"Days": days}}),
            ("upload", {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": days}}),
            ("~", {"Expiration": {"Days": 3}}),
        ]
        rules = [{"Status": "Enabled", "Filter": {"Prefix": prefix}, **action} for prefix, action in actions]
        bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules})
        wait_until(lambda: bucket.keys() == ["k", "young"])
        assert locked in bucket.versions(Prefix="k") and len(bucket.uploads()) == 1
        assert is_now(bucket.list_object_versions()["DeleteMarkers"][0]["LastModified"])


@pytest.mark.planted
def test_a_gateway_that_trusts_its_own_clock_ends_a_lock_early(right: Gateway, clock: Clock) -> None:
    clock.shift(SKEW)
    environment = {**os.environ, **clock.variables, "STAR_S3_ACCESS_KEY": ADMIN.id, "STAR_S3_SECRET_KEY": ADMIN.secret}
    environment["STAR_PLANTED_BUG"] = "gateway-trusts-own-clock"
    bucket = Bucket.create(right.client(), ObjectLockEnabledForBucket=True)
    until = from_now(seconds=SKEW / 2)
    locked = bucket.put("k", b"", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until)["VersionId"]
    with running(right.star_command("s3", *FLAGS), right.directory, environment) as wrong:
        wrong.client().delete_object(Bucket=bucket.name, Key="k", VersionId=locked)
    assert locked not in bucket.versions(Prefix="k")


def test_commands_use_the_time_of_the_cluster(right: Gateway, clock: Clock, tmp_path: Path) -> None:
    def star(*words: str) -> str:
        return run(right.star_command(*words), right.directory, {**os.environ, **clock.variables})

    store = right.native()
    store.set("saved/key", b"value", ttl=SKEW / 2)
    backup = str(tmp_path / "backup")
    right.star("backup", backup, "--prefix", "saved/")
    store.delete("saved/key")
    clock.shift(SKEW)
    star("restore", backup)
    assert "saved/key" in store

    repository = ["--repo", str(tmp_path / "repository")]
    clock.variables["STAR_REPO_PASSPHRASE"] = "test-passphrase"
    star("repo", "init", *repository)
    star("backup", *repository)
    assert json.loads(right.star("status", "--json"))["backups"]["last"]["started_ms"] <= 1000 * time.time()

    bucket = Bucket.create(right.client()).set_versioning()
    bucket.put("k")
    clock.shift(-SKEW)
    star("s3", "rollback", bucket.name, "--to", "0s")
    assert bucket.keys() == ["k"]


def test_lifecycle_rules_count_from_a_restore(tmp_path: Path, clock: Clock) -> None:
    """A day lasts a second, and the saved objects are `SKEW` days old."""

    def set_rules(bucket: Bucket, days: int) -> None:
        """The last rule expires `~`, which so shows the end of a scan."""
        actions = {"Expiration": {"Days": days}, "NoncurrentVersionExpiration": {"NoncurrentDays": days}}
        rules = [
            {"ID": prefix, "Status": "Enabled", "Filter": {"Prefix": prefix}, **action}
            for prefix, action in {"k": actions, "~": {"Expiration": {"Days": 1}}}.items()
        ]
        bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules})

    clock.shift(-SKEW)
    with single(tmp_path, **clock.variables) as gateway:
        s3 = gateway.client()
        plain, kept = Bucket.create(s3, "plain"), Bucket.create(s3, "kept").set_versioning()
        gateway.native().set("plain/k-native", b"native")
        for bucket in (plain, kept, kept):
            bucket.put("k")
            set_rules(bucket, SKEW - 10)
        modified = plain.head("k")["LastModified"]
        gateway.star("backup", "file")
    with single(tmp_path, "--lifecycle-day", "1s") as gateway:
        plain, kept = Bucket(gateway.client(), "plain"), Bucket(gateway.client(), "kept")
        gateway.star("restore", "file")
        for bucket in (plain, kept):
            bucket.put("~")
        wait_until(lambda: "~" not in plain.keys() + kept.keys())
        assert (plain.keys(), kept.keys(), len(kept.versions(Prefix="k"))) == (["k", "k-native"], ["k"], 2)
        assert plain.head("k")["LastModified"] == modified
        assert "restored_ms" in gateway.star("stat", "plain/k-native", "--json")
        assert gateway.star("restore", "file").startswith("0 objects restored")
        for bucket in (plain, kept):
            set_rules(bucket, 1)
        wait_until(lambda: not plain.keys() and not kept.versions(Prefix="k"))
