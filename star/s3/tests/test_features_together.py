"""A closed cluster with data disks and keys on disk, upgraded from release 0.3.0, does everything at once.

It grows and makes backups while a member is sick, workers read through their caches, and servers are killed.
Meanwhile clients use counters, locks and lifetimes, and a watch, a feed and a webhook report the changes.

    TOGETHER_SEED      draws the servers, the timing and the operations; random by default
    TOGETHER_SIZE      multiplies the objects and the kills; 3 by default
    TOGETHER_LEASE_MS  replaces the default lease, for an overloaded machine
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
import recorded_clients
import starstore
from buckets import Bucket
from gateway import STAR, Gateway, run
from history_checks import (
    check_history,
    check_replicas,
    instant_of_backup,
    objects_in_journal,
    reads_of,
    reads_of_backup,
)
from notifications import Hook, configure, rule
from recorded_clients import (
    MIB,
    MODELS,
    SMALL_KEYS,
    SMALL_PREFIX,
    Operation,
    RecordedClient,
    digest,
    new_value,
    small_value,
)
from recorded_events import RecordedEvents, webhook_faults
from recorded_updates import RecordedCounters, RecordedLifetimes, RecordedLocks
from recorded_versions import KEYS, RecordedVersions
from separate_servers import SeparateServers, Status
from times import TIMEOUT, wait_until
from upgraded_servers import KEPT_SETTINGS, OldData, UpgradedServers, key_in
from webhook_receiver import Receiver

SIZE = int(os.environ.get("TOGETHER_SIZE", "3"))
FOUNDERS = "abc"
REPLICAS = 3
BUCKET = "documents"
#: The processes of recorded_clients.py, with their roles.
CLIENTS = {"local": "writer", "remote": "writer", "trainer": "trainer", "x1": "worker", "x2": "worker", "y1": "worker"}
PREFIXES = (SMALL_PREFIX, "model/", "archive/")
LEASE_MS = int(os.environ.get("TOGETHER_LEASE_MS") or 600)
SETTINGS = [*KEPT_SETTINGS, f"control.lease_ttl_ms = {LEASE_MS}"]
#: Most keys and values do not fit such a store, and so are only on disk.
SMALL_STORE = [f"store.entries_max = {512 * SIZE}", 'store.capacity_bytes = "96 MiB"']
#: Half a lease, so that the sick server is slow, but does not seem dead.
PAUSE_SECONDS = LEASE_MS / 2000
#: A shard then takes about five seconds to move.
SLOW_COPIES = f'--set=replication.copy_bytes_per_second="{2 * SIZE} MiB"'


@dataclass
class Backup:
    """A run of `star backup`. Its times are those of the histories."""

    number: int
    process: subprocess.Popen[bytes]
    start: int
    end: int = 0


def demoted(status: Status) -> set[str]:
    return {line["name"] for line in status["servers"] if line["state"] == "demoted"}


def receivers(status: Status) -> set[str]:
    return {name for star in status["stars"] for name in star["learners"]}


def stars_of(status: Status, name: str) -> int:
    return sum(name in star["members"] for star in status["stars"])


def is_settled(status: Status) -> bool:
    """Returns whether all stars have their replicas, and all servers their share."""
    is_moving = any(star["learners"] or star["joining"] or star["leaving"] for star in status["stars"])
    is_complete = all(len(star["members"]) == REPLICAS for star in status["stars"])
    shares = [stars_of(status, line["name"]) for line in status["servers"]]
    return is_complete and not is_moving and max(shares) - min(shares) <= 1


def uses_its_disks(status: Status, name: str) -> bool:
    """Returns whether a server has keys that are only on disk, and values on both data disks."""
    disks = [disk for disk in status["storage"]["disks"].get(name, []) if not disk["has_log"]]
    has_values = [disk["state"] == "active" and disk["value_bytes"] > 0 for disk in disks] == [True, True]
    return has_values and status["storage"]["key_indexes"].get(name, {}).get("cold_keys", 0) > 0


class Scenario:
    def __init__(self, cluster: UpgradedServers, old: OldData, seed: int) -> None:
        self.cluster, self.directory, self.seed = cluster, cluster.directory, seed
        self.draw = random.Random(seed)
        self.began = time.monotonic()
        self.gateways = cluster.enter_context(ExitStack())
        self.backups: list[Backup] = []
        self.old = old
        self.counters = RecordedCounters()
        self.locks = RecordedLocks()
        self.lifetimes = RecordedLifetimes()
        #: The successful steps of each client that is a thread.
        self.successes: dict[str, int] = {}

    def report(self, event: str) -> None:
        print(f"{time.strftime('%H:%M:%S', time.gmtime())} {time.monotonic() - self.began:4.0f} s: {event}", flush=True)

    def bucket_at(self, gateway: Gateway) -> Bucket:
        return Bucket(gateway.client(key_in(self.directory / "service.key")), BUCKET)

    def connect(self, key: str = "service", timeout: float = TIMEOUT) -> starstore.Client:
        store = starstore.connect(key_file=self.directory / f"{key}.key", timeout=timeout, transport="tcp")
        self.cluster.callback(store.close)
        return store

    def upgrade(self) -> None:
        """Upgrades the cluster, checks the old data, and gives each shard its replicas."""
        cluster = self.cluster
        old = self.old
        cluster.upgrade(old)
        cluster.star("keys", "add", "service", "--write", "", "--manage", BUCKET)
        cluster.star("keys", "add", "worker", "--read", "model/")
        cluster.star("keys", "add", "operator", "--admin")
        old.check_objects(self.connect())
        self.gateway = self.gateways.enter_context(cluster.gateway())
        for steps in ("checks_before", "changes", "checks_after"):
            old.run_steps(steps, cluster, self.gateway)
        if len(old.expected["servers"]) > 1:
            # Its steps check only the two settings that change here.
            old.expected["checks_after"] = []
            cluster.star("server", "maintenance", "c", "--end")
        cluster.star("server", "settings", "--replicas", str(REPLICAS))
        cluster.wait_for_status("all have all shards", lambda status: cluster.is_well(status) and is_settled(status))
        self.report("the cluster is upgraded")

    def fill(self) -> None:
        cluster = self.cluster
        self.readers = [RecordedEvents(self.connect("operator", 30), is_feed) for is_feed in (False, True)]
        store = starstore.connect(key_file=self.directory / "service.key", timeout=TIMEOUT)
        with (self.directory / "client-fill.out").open("w") as output:
            client = RecordedClient(store, output, f"{self.seed} fill")
            for first in range(0, SMALL_KEYS * SIZE, 25):
                client.put_many(
                    {f"{SMALL_PREFIX}{first + number:07}": small_value(client.draw) for number in range(25)}
                )
                # Servers forget a watch that is not read for ten minutes.
                for reader in self.readers:
                    reader.read()
            archives = {f"archive/{number}": (MIB // 2, MIB, 6 * MIB)[number % 3] for number in range(6 * SIZE)}
            for key, size in {**MODELS, **archives}.items():
                assert client.put(key, new_value(client.draw, size))
        store.close()
        bucket = self.bucket_at(self.gateway)
        bucket.create_bucket()
        self.hook = Hook(cluster.star, cluster.enter_context(Receiver().running()))
        configure(bucket, rule(self.hook.name))
        self.versions = RecordedVersions(bucket.set_versioning(), f"{self.seed} s3")
        self.versions.write_in_parts(KEYS[0])
        for _ in range(3 * len(KEYS)):
            self.versions.step()
        cluster.wait_for_status(
            "keys and values are on disk", lambda status: all(uses_its_disks(status, name) for name in FOUNDERS)
        )
        assert "keys: required, with TLS" in cluster.attempt("status").stdout
        self.report("the cluster is filled")

    def steps(self) -> dict[str, Callable[[random.Random], bool]]:
        """Returns the step of each client that is a thread. A step returns whether it has succeeded."""

        def change_versions(_: random.Random) -> bool:
            failures = self.versions.failures
            self.versions.step()
            return self.versions.failures == failures

        updates = {"counter": self.counters.step, "lock": self.locks.step}
        return {
            "s3": change_versions,
            "lifetimes": partial(self.lifetimes.step, self.connect(timeout=30)),
            **{name + one: partial(step, self.connect(timeout=30)) for name, step in updates.items() for one in "12"},
            **{reader.name: reader.step for reader in self.readers},
        }

    @contextmanager
    def load(self) -> Iterator[None]:
        """Runs all clients for the duration of a `with` block."""
        processes = {}
        for name, role in CLIENTS.items():
            arguments = [role, name, str(self.seed), str(SIZE), "worker.key" if role == "worker" else "service.key"]
            command = [sys.executable, "-W", "error::RuntimeWarning", recorded_clients.__file__, *arguments]
            processes[f"client-{name}"] = self.cluster.spawn(f"client-{name}", command)
        is_over = threading.Event()

        def repeat(name: str, step: Callable[[random.Random], bool]) -> None:
            draw = random.Random(f"{self.seed} {name}")
            while not is_over.wait(draw.uniform(0, 0.1 if name.startswith("counter") else 0.6)):
                self.successes[name] += step(draw)

        def assert_running() -> None:
            for thread in threads:
                if thread.done():
                    thread.result()
            for name, process in processes.items():
                assert process.poll() is None, self.cluster.log_end(name)

        # After a failure, a thread may wait for the gateway, which ends only later.
        steps = self.steps()
        self.successes = dict.fromkeys(steps, 0)
        pool = ThreadPoolExecutor(len(steps))
        threads = [pool.submit(repeat, name, step) for name, step in steps.items()]
        pool.shutdown(wait=False)
        self.cluster.monitors.append(assert_running)
        try:
            yield
        finally:
            is_over.set()
            self.cluster.monitors.remove(assert_running)
        for thread in threads:
            thread.result()
        for name, process in processes.items():
            process.communicate(timeout=TIMEOUT)
            assert process.returncode == 0, self.cluster.log_end(name)

    def progress(self) -> list[int]:
        """Counts each client's successes. A worker has two counts: its cache's hits, and its downloads."""
        counts = list(self.successes.values())
        for name, role in CLIENTS.items():
            history = (self.directory / f"client-{name}.out").read_bytes()
            marks = [b'"hit": true', b'"hit": false'] if role == "worker" else [b'"ok": true']
            counts += map(history.count, marks)
        return counts

    def wait_for_clients(self) -> None:
        # The first success may be of an operation that had begun before.
        before = self.progress()
        self.cluster.wait(
            "all clients make progress", lambda: all(now > then + 1 for now, then in zip(self.progress(), before))
        )

    def restart_one_by_one(self) -> None:
        """Restarts the gateway, and then each server."""
        cluster = self.cluster
        self.wait_for_clients()
        cluster.star("backup", "before-restart.bak")
        cluster.star("keys", "export", "keys.bak")
        cluster.wait_until_well()
        self.versions.is_gateway_restarting = True
        self.gateways.close()
        self.gateway = self.gateways.enter_context(cluster.gateway())
        self.wait_for_clients()
        self.versions.is_gateway_restarting = False
        for name in self.draw.sample(FOUNDERS, len(FOUNDERS)):
            cluster.stop(name)
            cluster.start(name)
            cluster.star("status", "--check", "--wait", "9m")
        cluster.wait_until_well()
        self.report("all are restarted")

    def repository(self) -> list[str]:
        return ["--repo", str(self.directory / "repository"), "--passphrase-file", str(self.directory / "passphrase")]

    def has_run_file(self, number: int, kind: str) -> bool:
        return any(self.directory.glob(f"repository/runs/{number}-*.{kind}"))

    def start_backup(self) -> Backup:
        number, start = len(self.backups) + 1, time.monotonic_ns()
        process = self.cluster.spawn(f"backup-{number}", self.cluster.command("backup", "--json", *self.repository()))
        self.backups.append(Backup(number, process, start))
        return self.backups[-1]

    def start_paused_backup(self) -> Backup:
        """Pauses a backup just after its run has begun. So it overlaps the next kill, however fast the machine is."""
        while True:
            backup = self.start_backup()
            while not self.has_run_file(backup.number, "begin") and backup.process.poll() is None:
                time.sleep(0.005)
            backup.process.send_signal(signal.SIGSTOP)
            if backup.process.poll() is None and not self.has_run_file(backup.number, "end.1"):
                return backup
            backup.process.send_signal(signal.SIGCONT)
            self.finish_backup(backup)

    def finish_backup(self, backup: Backup) -> Backup:
        self.cluster.wait("the backup ends", lambda: backup.process.poll() is not None)
        backup.end = time.monotonic_ns()
        output = (self.directory / f"backup-{backup.number}.out").read_text()
        assert backup.process.returncode == 0, output + self.cluster.log_end(f"backup-{backup.number}")
        summary = json.loads(output.splitlines()[-1])
        assert summary["status"] == "OK" and str(summary["run"]).startswith(f"{backup.number}-"), summary
        return backup

    def kill_during(self, backup: Backup, victims: str, *flags: str) -> Backup:
        """Kills servers, lets the paused backup continue, and restarts them."""
        self.cluster.kill(victims)
        backup.process.send_signal(signal.SIGCONT)
        self.report(f"killed {victims} during backup {backup.number}")
        assert self.cluster.status()["health"]["level"] != "ok"
        for name in self.draw.sample(victims, len(victims)):
            # Some return within their lease, and others after their stars have continued without them.
            time.sleep(self.draw.choice([0, 0.5, 3, 8]) / len(victims))
            self.cluster.start(name, *(() if name in FOUNDERS else flags))
        return self.finish_backup(backup)

    def grow_with_faults(self) -> list[Backup]:
        """Returns the first backup, and the one during which all servers were killed."""
        cluster = self.cluster
        (self.directory / "passphrase").write_text(f"the seed is {self.seed}")
        cluster.star("repo", "init", *self.repository())
        # A star that lacks a demoted server does not move. With a fourth server, some stars have all their members.
        cluster.install("d")
        cluster.start("d")
        cluster.wait_for_status("d has its share", lambda status: cluster.is_well(status) and is_settled(status))
        sick, added = self.draw.choice("abcd"), self.draw.choice(["e", "ef"])
        healthy = "abcd".replace(sick, "") + added
        self.report(f"d has its share, and {sick} becomes sick")
        with cluster.pausing(sick, PAUSE_SECONDS):
            cluster.wait_for_status(f"{sick} is demoted", lambda status: sick in demoted(status))
            self.report(f"{sick} is demoted")
            first = self.start_paused_backup()
            for name in added:
                cluster.install(name)
                cluster.start(name, SLOW_COPIES)
            status = cluster.wait_for_status(
                f"stars move to {added} while {sick} is demoted",
                lambda status: sick in demoted(status) and receivers(status) & set(added),
            )
            self.report(f"stars move to {sorted(receivers(status))}, and {sick} has {stars_of(status, sick)}")
            self.kill_during(first, self.draw.choice(healthy), SLOW_COPIES)
            for _ in range(SIZE):
                self.wait_for_clients()
                self.kill_during(
                    self.start_paused_backup(), "".join(self.draw.sample(healthy, self.draw.choice([1, 2])))
                )
            cluster.wait_for_status(
                f"{sick} is out of all stars", lambda status: sick in demoted(status) and not stars_of(status, sick)
            )
            self.wait_for_clients()
        self.report(f"{sick} is healed")
        cluster.wait_for_status(
            f"{sick} returns by itself", lambda status: sick not in demoted(status) and stars_of(status, sick)
        )
        self.report(f"{sick} has returned")
        second = self.kill_during(self.start_paused_backup(), "".join(cluster.servers))
        self.wait_for_clients()
        cluster.wait_for_status("all have their share", lambda status: cluster.is_well(status) and is_settled(status))
        self.report(f"{len(cluster.servers)} servers have their share")
        return [first, second]

    def history(self) -> list[Operation]:
        files = self.directory.glob("client-*.out")
        return [json.loads(line) for file in files for line in file.read_text().splitlines()]

    def check_events(self) -> None:
        """Waits until the watch, the feed and the webhook have reported exactly the recorded changes."""
        history = self.history()

        def faults() -> list[str]:
            found = webhook_faults(self.hook.events(), self.versions.changes)
            for reader in self.readers:
                reader.read()
                found += reader.faults(history)
            return found

        wait_until(lambda: not faults(), explain=lambda: "\n".join(faults()[:20]))
        counts = [f"the {one.name} has {sum(map(len, one.events.values()))}" for one in self.readers]
        self.report(f"no event is missing: {', '.join(counts)}, and the webhook has {len(self.hook.events())}")

    def check_updates(self) -> None:
        store = self.connect()
        now = time.monotonic_ns()
        self.counters.check_sums()
        self.counters.check(store, now, now)
        self.locks.check()
        self.lifetimes.check(store, now)
        failures = sum(increment.sum is None for increment in self.counters.increments)
        self.report(f"{len(self.counters.increments)} increments have counted once; {failures} had no result")
        self.report(f"{len(self.locks.holdings)} holders had the lock alone; {self.locks.losses} attempts lost it")
        self.report(f"{len(self.lifetimes.lifetimes)} lifetimes are right")

    def check_cluster(self) -> None:
        """Checks the idle cluster through its clients. Then it kills the servers, and checks each one's disks."""
        cluster, history, start = self.cluster, self.history(), time.monotonic_ns()
        self.versions.check_bucket(self.versions.bucket, start, start)
        self.old.check_objects(self.connect())
        self.old.run_steps("checks_after", cluster, self.gateway)
        self.gateways.close()
        served = objects_of(cluster, self.directory / "service.key")
        status = cluster.wait_for_status(
            "the servers have dropped their copies of moved stars",
            lambda status: cluster.is_well(status) and is_settled(status) and not status["storage"]["moved"],
        )
        names = "".join(cluster.servers)
        cluster.kill(names)
        assert all(uses_its_disks(status, name) for name in names), status["storage"]
        journals = {name: objects_in_journal(cluster.journal(name)) for name in names}
        stored = check_replicas(journals, [star["members"] for star in status["stars"]])
        assert served == {key: found for key, found in stored.items() if key.startswith(PREFIXES)}
        check_history(history + reads_of(served, history, start, time.monotonic_ns()), self.directory / "history.jsonl")
        cluster.assert_no_crash()
        failures = sum("error" in operation for operation in history)
        hits = sum(operation.get("hit", False) for operation in history)
        self.report(f"{len(history)} operations are linearizable; {failures} had no result, and {hits} were cache hits")
        self.report(f"{len(self.versions.changes)} S3 writes are right; {self.versions.failures} requests had failed")
        self.report(f"{len(stored)} objects are on the disks of all their replicas")

    def check_restore(self, backup: Backup) -> None:
        """Restores a run into a new cluster, as docs/operate/backup.md describes."""
        directory = self.directory / f"restored-{backup.number}"
        source = [*self.repository(), "--run", str(backup.number)]
        run([STAR, "repo", "site", str(directory), *source], self.directory, dict(os.environ))
        with SeparateServers(directory, "r", SETTINGS) as restored:
            restored.install("r")
            restored.start("r")
            restored.wait_until_well()
            restored.star("restore", "--site", *source)
            restored.star("keys", "file", "service")
            values = {key: value for key, (value, _) in objects_of(restored, directory / "service.key").items()}
            history = self.history()
            # All else must be as it was in this short time too.
            start, end = instant_of_backup(values, history, backup.start, backup.end)
            check_history(history + reads_of_backup(values, history, start, end), directory / "history.jsonl")
            with starstore.connect(key_file=directory / "service.key", timeout=TIMEOUT) as store:
                self.counters.check(store, start, end)
                self.lifetimes.check(store, start)
                self.old.check_objects(store, is_restored=True)
            with restored.gateway() as gateway:
                self.versions.check_bucket(self.bucket_at(gateway), start, end)
                self.old.run_steps("checks_after", restored, gateway)
            restored.stop("r")
            restored.assert_no_crash()
        self.report(f"backup {backup.number} restores {len(values)} objects, all from {(end - start) / 1e6:.0f} ms")


def objects_of(cluster: SeparateServers, key_file: Path) -> dict[str, tuple[str, int]]:
    """Lists and reads all objects outside the bucket."""
    store = starstore.connect(*cluster.addrs.values(), key_file=key_file, timeout=TIMEOUT, transport="tcp")
    objects = {}
    for prefix in PREFIXES:
        keys, batch = list(store.keys(prefix)), 100 if prefix == SMALL_PREFIX else 1
        for first in range(0, len(keys), batch):
            some = keys[first : first + batch]
            for key, found in zip(some, store.get_many(some)):
                assert found is not None, f"{key} is listed, but has no object"
                objects[key] = digest(memoryview(found)), found.version
    store.close()
    return objects


@pytest.mark.soak
@pytest.mark.timeout(3600 + 600 * SIZE)
@pytest.mark.parametrize("archive", ["closed", "cluster"])
def test_an_upgraded_cluster_grows_and_is_backed_up_while_servers_are_sick_and_killed(
    tmp_path: Path, archive: str
) -> None:
    """The archive `closed` has one server with client keys and buckets, and `cluster` has three servers."""
    seed = int(os.environ.get("TOGETHER_SEED") or random.randrange(10**6))
    print(f"\nTOGETHER_SEED={seed} TOGETHER_SIZE={SIZE}; the logs are in {tmp_path}", flush=True)
    with UpgradedServers(tmp_path, FOUNDERS, SETTINGS + SMALL_STORE) as cluster:
        scenario = Scenario(cluster, OldData(archive, tmp_path / "old"), seed)
        scenario.upgrade()
        scenario.fill()
        with scenario.load():
            scenario.restart_one_by_one()
            backups = scenario.grow_with_faults()
        # This one builds on all earlier runs, and must equal the cluster.
        backups.append(scenario.finish_backup(scenario.start_backup()))
        scenario.check_events()
        scenario.check_updates()
        scenario.check_cluster()
        cluster.star("repo", "verify", *scenario.repository())
        for backup in backups:
            scenario.check_restore(backup)
