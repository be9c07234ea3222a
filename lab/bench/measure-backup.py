#!/usr/bin/env python3
"""Measures backups into a repository, and restores from it.

    python3 -m venv V && scripts/python.sh into V && V/bin/pip install boto3 numpy
    V/bin/python lab/bench/measure-backup.py target/release/star --minio minio --restic restic

The steps:
    backup   a run under writes that is killed twice, and a second run after 1 % has changed
    restore  a new cluster from that repository, compared with the generated objects; includes `backup`
    cpu      the CPU time of a full run, beside `restic backup` of the same bytes as files
    keys     the memory of two runs with many tiny objects
    restic   runs while restic backs up and prunes in a bucket and servers are killed; `restic check` of each run
    load     what a run costs under 1,000 writes a second and at rest, and how long it delays a write
    history  the bytes that finding and restoring one key read, among many runs

The first four keep the repository on MinIO, and the others in a directory.
Each server and the repository need --gigabytes of disk. The exit code is 1 if a target is missed, and 2 if one could
not be measured. See DESIGN/benchmarks/backups.md.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import NamedTuple

from backup_buckets import LOCKED, PLAIN, Buckets, create_buckets, outcome
from backup_history import measure_history
from backup_load import measure_load
from backup_objects import NATIVE, Objects, generate
from backup_restic import measure_restic
from backup_systems import MEMORY_MIB_MAX, MIB, MinioTarget, Site, Target, Usage, measure_command, minio_target, scratch
from fleet import MB, Targets, cpu_seconds, wait_until_idle
from namespaces import repeating
from s3_systems import BUCKET, KEY_ID, SECRET, Client, free_ports
from sick_systems import exit_once, positive

STEPS = ["backup", "restore", "cpu", "keys", "restic", "load", "history"]
STEPS_OF_PROGRAM = {"minio": {"backup", "restore", "cpu", "keys"}, "restic": {"cpu", "restic"}}
GB = 1000 * MB
CHANGED_SHARE, SENT_SHARE_MAX = 0.01, 0.02
DISK_RATIO_MAX = 1.1
KILLS = 2
# A run writes a checkpoint after 128 MiB, and reads ahead.
BYTES_PER_KILL_MAX = 192 * MIB
S3_OBJECTS_SHARE, S3_OBJECTS_MIN, S3_BYTES_SHARE = 0.003, 100, 0.1
WRITER_INTERVAL, WRITER_TURNS_MAX, TURNS_PER_VERSION = 0.01, 30_000, 100
TINY_BYTES = 50
VERSION_THREADS = 8


@contextlib.contextmanager
def timed(name: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    print(f"{time.monotonic() - began:5.0f} s {name}", flush=True)


def check_memory(targets: Targets, name: str, usage: Usage) -> None:
    targets.check(usage.resident <= MEMORY_MIB_MAX, f"{name}: {usage}")


def new_site(stack: contextlib.ExitStack, args: argparse.Namespace, ports: list[int]) -> Site:
    return Site(stack, args.program, args.directory, ports, args.servers)


class Description(NamedTuple):
    """What a site shows besides its values."""

    objects: dict[str, int]
    buckets: dict[object, object]
    commands: dict[str, object]


class Scenario:
    """The steps `backup` and `restore`. The applications' key files outlast the first site."""

    def __init__(self, args: argparse.Namespace, targets: Targets, target: MinioTarget, directory: Path) -> None:
        self.targets = targets
        self.target = target
        self.keys = {name: directory / f"{name}.key" for name in ("admin", "shop", "revoked")}
        total = int(args.gigabytes * GB)
        self.buckets = Buckets(
            args.seed, max(int(args.objects * S3_OBJECTS_SHARE), S3_OBJECTS_MIN), int(total * S3_BYTES_SHARE)
        )
        count = args.objects - len(self.buckets.sizes)
        self.objects = Objects(args.seed, f"{NATIVE}/", count, total - sum(self.buckets.sizes))
        self.disk_bytes = 0

    def total_bytes(self) -> int:
        return self.objects.total_bytes() + self.buckets.total_bytes()

    def load(self, site: Site) -> None:
        s3 = site.s3(site.add_key(self.keys["admin"], "--admin"))
        site.add_key(self.keys["shop"], "--write", f"{NATIVE}/", "--write", f"{PLAIN}/")
        site.add_key(self.keys["revoked"], "--read", "")
        site.star("keys", "revoke", "revoked")
        site.star("server", "settings", "--replace-after", "2h")
        create_buckets(s3, json.loads(self.keys["shop"].read_text())["id"])
        site.star("s3", "quota", PLAIN, "--bytes", "1TiB")
        with timed(f"load {len(self.objects.sizes):,} objects"), site.connect(self.keys["shop"]) as client:
            self.objects.load(client)
        with timed(f"load {len(self.buckets.sizes):,} versions through S3"):
            self.buckets.load(s3)
            wait_until_idle(site.pids)
        # Later, the journals also have the garbage of the changes, which would favour the restore.
        self.disk_bytes = site.disk_bytes()

    @contextlib.contextmanager
    def writing(self, site: Site) -> Iterator[None]:
        s3 = site.s3(self.keys["admin"])
        turns = 0

        def write() -> None:
            nonlocal turns
            if turns < WRITER_TURNS_MAX:
                self.objects.write_one(client, turns)
                if turns % TURNS_PER_VERSION == 0:
                    self.buckets.write_one(s3, turns)
                turns += 1

        with site.connect(self.keys["shop"]) as client, repeating(write, WRITER_INTERVAL):
            yield
        print(f"        {turns:,} writes ran beside the backup")

    def first_run(self, site: Site) -> None:
        site.init_repository(self.target)
        total = self.total_bytes()
        before = site.served_bytes()
        with self.writing(site):
            for kill in range(1, KILLS + 1):
                limit = before + total * kill / (KILLS + 1)
                usage = site.back_up(self.target, lambda: site.served_bytes() >= limit)  # noqa: B023
                name = f"first run, killed at {(site.served_bytes() - before) / MB:,.0f} MB"
                check_memory(self.targets, name, usage)
            check_memory(self.targets, "first run, to its end", site.back_up(self.target))
        again = site.served_bytes() - before - total
        text = f"{KILLS} kills: {again / MB:,.0f} MB were read beyond the {total / MB:,.0f} MB of values"
        self.targets.check(
            again <= KILLS * BYTES_PER_KILL_MAX, f"{text}; MinIO received {self.target.received_bytes() / MB:,.0f} MB"
        )

    def second_run(self, site: Site) -> None:
        total = self.total_bytes()
        with site.connect(self.keys["shop"]) as client:
            changes = [self.objects.change(client, CHANGED_SHARE)]
        changes.append(self.buckets.change(site.s3(self.keys["admin"]), CHANGED_SHARE))
        count, size = map(sum, zip(*changes))
        print(f"        changed {count:,} objects, with {size / MB:,.1f} MB or {size / total:.2%} of the bytes")
        received = self.target.received_bytes()
        served = site.served_bytes()
        check_memory(self.targets, "second run", site.back_up(self.target))
        sent = self.target.received_bytes() - received
        text = f"second run: read {(site.served_bytes() - served) / MB:,.1f} MB, and sent {sent / MB:,.1f} MB"
        # Compression must not hide anything, so the base is the smaller size.
        shares = f"{sent / total:.2%} of the values and {sent / received:.2%} of the repository"
        self.targets.check(sent <= SENT_SHARE_MAX * min(total, received), f"{text}, {shares}")

    def describe_commands(self, site: Site) -> dict[str, object]:
        # Its other lines compare the settings with the configuration file.
        settings = [line for line in site.star("server", "settings").splitlines() if " = " in line]
        # A backup saves no times of last use, and the comparison itself uses the keys.
        keys = [{**json.loads(line), "last_used_ms": None} for line in site.star("keys", "list", "--json").splitlines()]
        return {
            "server settings": settings,
            "keys list --json": keys,
            # Its last line says whether keys are required.
            "keys list": site.star("keys", "list").splitlines()[-1],
            "s3 buckets --usage": site.star("s3", "buckets", "--usage"),
        }

    def describe(self, site: Site) -> Description:
        with site.connect(self.keys["admin"]) as client:
            objects = self.objects.describe(client)
        return Description(objects, self.buckets.describe(site.s3(self.keys["admin"])), self.describe_commands(site))

    def compare(self, site: Site, old: Description) -> None:
        """Reads the objects with the key files of the old site."""
        with site.connect(self.keys["shop"]) as client:
            differences = list(self.objects.differences(client, old.objects))
        differences += self.buckets.differences(site.s3(self.keys["admin"]), old.buckets)
        for command, output in self.describe_commands(site).items():
            if output != old.commands[command]:
                differences.append(f"`star {command}` printed {old.commands[command]!r}, and prints {output!r}")
        for difference in differences[:10]:
            print(f"        {difference}")
        compared = f"{len(old.objects):,} objects, {len(self.buckets.versions):,} versions, and the settings"
        self.targets.check(not differences, f"{len(differences):,} differences in {compared}")

    def check_rights(self, site: Site) -> None:
        admin, shop, revoked = (site.s3(self.keys[name]) for name in ("admin", "shop", "revoked"))
        locked = next(version for version in self.buckets.versions if version.bucket == LOCKED)
        for name, response, error in [
            ("an old key writes", outcome(shop, "put_object", Bucket=PLAIN, Key="new", Body="new"), None),
            ("its rights hold", outcome(shop, "get_object", **locked.arguments()), "AccessDenied"),
            ("its deny holds", outcome(shop, "delete_object", Bucket=PLAIN, Key="new"), "AccessDenied"),
            ("a revoked key is refused", outcome(revoked, "list_buckets"), "InvalidAccessKeyId"),
            ("a lock holds", outcome(admin, "delete_object", **locked.arguments()), "AccessDenied"),
        ]:
            self.targets.check(response.get("Error") == error, f"{name}: {response.get('Error', 'no error')}")

    def check_disk(self, site: Site) -> None:
        wait_until_idle(site.pids)
        size = site.disk_bytes()
        text = f"disk: {size / MB:,.0f} MB, {size / self.disk_bytes:.3f} times the original's"
        self.targets.check(size <= DISK_RATIO_MAX * self.disk_bytes, f"{text} {self.disk_bytes / MB:,.0f} MB")


def measure_site(args: argparse.Namespace, targets: Targets) -> None:
    with minio_target(args.minio, args.directory) as target, scratch(args.directory) as directory:
        scenario = Scenario(args, targets, target, directory)
        # The new servers get the old addresses, which the key files name.
        ports = free_ports()
        with contextlib.ExitStack() as stack:
            site = new_site(stack, args, ports)
            site.create(args.memory)
            scenario.load(site)
            with timed("first run"):
                scenario.first_run(site)
            with timed("changes and second run"):
                scenario.second_run(site)
            if "restore" not in args.steps:
                return
            with timed("describe the old site"):
                old = scenario.describe(site)
        with contextlib.ExitStack() as stack:
            site = new_site(stack, args, ports)
            with timed("restore"):
                print(f"        restore: {site.restore(target)}", flush=True)
                scenario.check_disk(site)
            with timed("compare"):
                scenario.compare(site, old)
                scenario.check_rights(site)


def write_files(objects: Objects, directory: Path) -> None:
    for batch in objects.batches():
        for key, value in batch.items():
            name = key[len(objects.prefix) :]
            (directory / name[:2]).mkdir(exist_ok=True)
            (directory / name[:2] / name).write_bytes(value)


def measure_cpu(args: argparse.Namespace, targets: Targets) -> None:
    """The objects have the mean size of those in the step `backup`."""
    count = int(args.objects * args.cpu_gigabytes / args.gigabytes)
    objects = Objects(args.seed, f"{NATIVE}/", count, int(args.cpu_gigabytes * GB))
    with contextlib.ExitStack() as stack:
        site = new_site(stack, args, free_ports())
        files = stack.enter_context(scratch(args.directory))
        with timed(f"load {len(objects.sizes):,} objects and files of {objects.total_bytes() / MB:,.0f} MB"):
            site.create(args.memory)
            with site.connect(site.add_key(site.directory / "admin.key", "--admin")) as client:
                objects.load(client)
            write_files(objects, files)

        def back_up(name: str, target: Target) -> Usage:
            if name != "restic":
                site.init_repository(target)
                return site.back_up(target, transport=name)
            restic = [args.restic, "--repo", f"s3:{target.url}"]
            with scratch(args.directory) as home:
                measure_command([*restic, "init"], home, target.variables)
                return measure_command([*restic, "backup", str(files)], home, target.variables)

        times: dict[str, list[float]] = {"tcp": [], "restic": [], "shm": []}
        for number in range(args.rounds):
            for name in list(times)[:: -1 if number % 2 else 1]:
                with minio_target(args.minio, args.directory) as target:
                    wait_until_idle(site.pids)
                    before = sum(map(cpu_seconds, site.pids))
                    usage = back_up(name, target)
                    servers = f"the servers' CPU time {sum(map(cpu_seconds, site.pids)) - before:.1f} s"
                    print(
                        f"        {name}: {usage}; sent {target.received_bytes() / MB:,.0f} MB; {servers}", flush=True
                    )
                    times[name].append(usage.cpu_seconds)
    theirs = median(times.pop("restic"))
    for transport, found in times.items():
        text = f"CPU time with --transport {transport}: {median(found):.1f} s, and restic's {theirs:.1f} s"
        targets.check(median(found) <= theirs, text)


def write_versions(port: int, numbers: range, label: str) -> None:
    """Uses a client that is much faster than boto3."""

    def write(first: int) -> None:
        client = Client(port)
        for number in numbers[first::VERSION_THREADS]:
            client.expect(200, "PUT", f"versions/{number:09}", generate(4 * TINY_BYTES, label, number))

    with ThreadPoolExecutor(VERSION_THREADS) as pool:
        list(pool.map(write, range(VERSION_THREADS)))


def measure_keys(args: argparse.Namespace, targets: Targets) -> None:
    versioned = int(args.keys * args.versioned_share)
    count = args.keys - versioned
    objects = Objects.small(args.seed, count, TINY_BYTES)
    with contextlib.ExitStack() as stack:
        target = stack.enter_context(minio_target(args.minio, args.directory))
        site = new_site(stack, args, free_ports())
        site.create(args.memory)
        site.init_repository(target)
        (site.directory / "credentials").write_text(f"{KEY_ID}:{SECRET}")
        key_file = site.add_key(site.directory / "admin.key", "--admin", "--credentials", "credentials")
        client = stack.enter_context(site.connect(key_file))
        s3 = site.s3(key_file)
        s3.create_bucket(Bucket=BUCKET)
        s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
        with timed(f"load {versioned:,} versioned keys through S3"):
            write_versions(site.s3_port, range(versioned), "loaded")
        with timed(f"load {count:,} tiny objects"):
            objects.load(client)
        check_memory(targets, f"{args.keys:,} keys, first run", site.back_up(target))
        received = target.received_bytes()
        with timed("changes"):
            objects.change(client, CHANGED_SHARE)
            write_versions(site.s3_port, range(0, versioned, round(1 / CHANGED_SHARE)), "replaced")
        check_memory(targets, f"{args.keys:,} keys, second run", site.back_up(target))
        print(f"        the runs sent {received / MB:,.1f} and {(target.received_bytes() - received) / MB:,.1f} MB")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="the program `star`")
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=STEPS)
    parser.add_argument("--minio", default="minio", help="the program `minio`")
    parser.add_argument("--restic", default="restic", help="the program `restic`")
    parser.add_argument("--servers", type=int, choices=[1, 3], default=1)
    parser.add_argument("--gigabytes", type=float, default=10, help="the size of all values")
    parser.add_argument("--objects", type=positive, default=1_000_000)
    parser.add_argument("--cpu-gigabytes", type=float, default=2, help="the size of all values in the step `cpu`")
    parser.add_argument("--rounds", type=positive, default=2, help="how often `cpu` and `load` run each command")
    parser.add_argument("--keys", type=positive, default=10_000_000, help="the objects in the step `keys`")
    parser.add_argument("--versioned-share", type=float, default=0.01, help="the share of those that have versions")
    parser.add_argument("--restic-runs", type=positive, default=20, help="the runs in the step `restic`")
    parser.add_argument("--history-runs", type=positive, default=30, help="the runs in the step `history`")
    parser.add_argument("--history-share", type=float, default=0.01, help="the share that changes between those")
    parser.add_argument("--value-bytes", type=positive, default=100, help="the mean size in `load` and `history`")
    parser.add_argument("--rate", type=positive, default=1000, help="the writes a second in the step `load`")
    parser.add_argument("--baseline", type=os.path.abspath, help="another `star`, whose CPU time `load` compares")
    parser.add_argument("--baseline-package", type=os.path.abspath, help="the directory with that one's `starstore`")
    parser.add_argument("--memory", default="4 GiB", help="each server's memory budget")
    parser.add_argument("--seed", type=positive, default=1)
    parser.add_argument("--directory", type=lambda name: Path(name).resolve(), default="/var/tmp")
    args = parser.parse_args()
    if min(args.gigabytes, args.cpu_gigabytes) < 0.05 or args.objects < 1000 or not 0 <= args.versioned_share < 1:
        parser.error("the sizes must be at least 0.05 GB and 1000 objects, and --versioned-share from 0 to below 1")
    if not 0 <= args.history_share <= 1 or args.history_runs < 2:
        parser.error("--history-share must be from 0 to 1, and --history-runs at least 2")
    for name in (name for name, steps in STEPS_OF_PROGRAM.items() if steps & {*args.steps}):
        if (path := shutil.which(getattr(args, name))) is None:
            parser.error(f"{getattr(args, name)} is not installed")
        setattr(args, name, os.path.abspath(path))
    return args


def main() -> None:
    args = parse_arguments()
    signal.signal(signal.SIGTERM, exit_once)
    targets = Targets()
    for names, measure in [
        (["backup", "restore"], measure_site),
        (["cpu"], measure_cpu),
        (["keys"], measure_keys),
        (["restic"], measure_restic),
        (["load"], measure_load),
        (["history"], measure_history),
    ]:
        if chosen := " and ".join(name for name in names if name in args.steps):
            print(f"== {chosen}", flush=True)
            try:
                with timed(f"in all for {chosen}"):
                    measure(args, targets)
            except KeyboardInterrupt:
                sys.exit(128 + signal.SIGINT)
            except Exception as error:
                targets.skip(error if isinstance(error, OSError) else traceback.format_exc())
    sys.exit(1 if targets.missed else 2 if targets.unmeasured else 0)


if __name__ == "__main__":
    main()
