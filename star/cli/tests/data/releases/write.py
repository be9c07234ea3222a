#!/usr/bin/env python3
"""Lets a released program write the data sets that its release supports, and packs them. See README.md."""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Callable

from buckets import Buckets
from objects import Objects
from servers import ROOT, Json, Release, Site, command, wait_until

KIB = 1024
PASSPHRASE = "only for tests"


def stop_and_kill(site: Site, objects: Objects) -> None:
    """Saves the files after an orderly stop. Then starts again, and saves them after `kill -9`."""
    for state in ["stopped", "killed"]:
        objects.leave_expiring(f"{state}/expired")
        objects.change(state)
        site.end(state)
        site.save(state, objects.expected())
        if state == "stopped":
            site.start()


def filled(site: Site, count: int = 40) -> Objects:
    site.start()
    objects = Objects(site)
    objects.fill(count)
    return objects


def store(site: Site) -> None:
    """One server without a journal."""
    site.configure("a", {"journal.sync": "off"} if site.release >= (0, 1, 1) else {})
    stop_and_kill(site, filled(site))


def automatic_store(site: Site) -> None:
    """One server without a journal, whose store is a sparse file of automatic size."""
    site.configure("a", {"journal.sync": "off", "store.capacity_bytes": 0})
    stop_and_kill(site, filled(site))


def outgrow_memory(site: Site, objects: Objects) -> None:
    """Writes more values than the store holds, until snapshots have replaced the first log file."""
    for number in range(48):
        objects.set(f"evicted/{number}", 60_000 + number)
    objects.set("filler", 1)
    while site.journal_has("log-1") or not site.journal_has("star-*"):
        objects.set("filler", 250 * KIB if site.release < (0, 1, 2) else 900)
    objects.delete("filler")


def journal(site: Site) -> None:
    """One server with snapshots, evicted values and a log after them."""
    site.configure("a", {"store.capacity_bytes": "2 MiB"})
    objects = filled(site)
    outgrow_memory(site, objects)
    assert site.journal_has("values-*")
    stop_and_kill(site, objects)


def index_and_disks(site: Site) -> None:
    """Like `journal`, with most keys only in the key index, and the values on two data disks."""
    disks = [ROOT / "disk1", ROOT / "disk2"]
    for disk in disks:
        disk.mkdir()
    settings = {"cluster.stars": 2, "store.capacity_bytes": "2 MiB", "store.entries_max": 160}
    site.configure("a", {**settings, "journal.data_directories": [str(disk) for disk in disks]})
    objects = filled(site, 300)
    outgrow_memory(site, objects)
    assert site.journal_has("index-*") and all(any(disk.rglob("values-*")) for disk in disks)
    stop_and_kill(site, objects)


def memory_journal(site: Site) -> None:
    """One server whose journal is on a memory file system, where the log has another alignment."""
    site.configure("a", {"journal.sync": "soon", "journal.directory": str(ROOT / "memory/journal")})
    stop_and_kill(site, filled(site))


def write_threads(site: Site) -> None:
    """One process with two write threads, each with a journal."""
    site.configure("a", {"server.writers": 2, "store.capacity_bytes": "8 MiB"})
    site.complete = []
    stop_and_kill(site, filled(site))


def cluster(site: Site) -> None:
    """Three servers, with a Raft snapshot, zones, maintenance and changed settings."""
    site.configure("abc", {}, {name: f'zone = "zone-{name}"' for name in "abc" if site.release >= (0, 1, 2)})
    objects = filled(site)
    if site.release < (0, 1, 2):
        wait_until("renewals of leases have caused a Raft snapshot", site.has_raft_snapshot)
    if site.release >= (0, 3, 0):
        site.run("server", "settings", "--replicas", "2", "--replace-after", "30min")
        site.complete = []
        wait_until("each star has two replicas", lambda: all(len(one["members"]) == 2 for one in site.views()))
        values = {"cluster.replicas": 2, "replication.replace_after_ms": 1_800_000}
        site.checks.append(command("server settings", [{"settings": {"values": values}}]))
    if site.release >= (0, 2, 0):
        while not site.has_raft_snapshot():
            for _ in range(50):
                announced = json.loads(site.run("server", "maintenance", "c", "--for", "365d", "--json"))
        step = command("status", [{"storage": {"waits": [{"server": "c"}]}}])
        site.checks.append({**step, "until_ms": announced["until_ms"]})
    stop_and_kill(site, objects)


def witness(site: Site) -> None:
    """Two servers and a witness."""
    site.configure("abc", {}, {"c": "witness = true"})
    site.complete = ["a", "b"]
    stop_and_kill(site, filled(site))


def add_keys(site: Site) -> None:
    """Adds client keys that need the newest format of the release, and checks of their rights."""

    def add(name: str, *rights: str) -> None:
        site.run("keys", "add", name, *rights)

    def expect(name: str, words: str, error: str | None = None) -> None:
        output: list[Json] = [{"code": error}] if error else []
        site.checks.append(command(f"--key-file {name}.key --connect {{address}} {words}", output, 1 if error else 0))

    add("shop", "--read", "fixed/", "--write", "shop/")
    expect("shop", "get fixed/a")
    expect("shop", "get empty", "FORBIDDEN")
    expect("shop", "del fixed/a", "FORBIDDEN")
    add("revoked", "--admin")
    site.run("keys", "revoke", "revoked")
    expect("revoked", "get fixed/a", "UNAUTHENTICATED")
    if site.release >= (0, 2, 0):
        add("remover", "--delete", "shop/", "--add", "fixed/")
        expect("remover", "get fixed/a", "FORBIDDEN")
        expect("remover", "del fixed/a", "FORBIDDEN")
    if site.release >= (0, 3, 0):
        add("expired", "--read", "", "--expires", "5s")
        expect("expired", "get fixed/a", "UNAUTHENTICATED")
        add("rotated", "--read", "", "--expires", "2099-01-01")
        (ROOT / "old-secret.key").write_bytes((ROOT / "rotated.key").read_bytes())
        (ROOT / "old-secret.key").chmod(0o600)
        site.run("keys", "new-secret", "rotated", "--old-expires", "2098-01-01")
        expect("rotated", "get fixed/a")
        expect("old-secret", "get fixed/a")


def closed_site(site: Site) -> Objects:
    site.configure("a", {"store.capacity_bytes": "32 MiB", "limits.value_bytes_max": "8 MiB"})
    site.close()
    objects = Objects(site)
    objects.fill(40)
    objects.set("fixed/a", 5)
    add_keys(site)
    site.start_gateway()
    Buckets(site).fill()
    return objects


def closed(site: Site) -> None:
    """One server that requires keys, and a gateway with buckets."""
    stop_and_kill(site, closed_site(site))


def single(site: Site) -> None:
    """The directory of `star s3 --single --data`."""
    site.start_single()
    buckets = Buckets(site)
    buckets.fill()
    for state in ["stopped", "killed"]:
        buckets.put(f"/plain/{state}", 10)
        site.end(state)
        site.save(state, {})
        if state == "stopped":
            site.start_single()


def backup(site: Site) -> None:
    """A backup file with an export of the client keys, and a repository with two runs."""
    kept = ["config.toml"]
    restore = []
    if site.release >= (0, 1, 2):
        objects = closed_site(site)
        site.run("keys", "export", "keys.bak")
        kept += ["keys", "keys.bak", *(path.name for path in ROOT.glob("*.key"))]
        restore.append(command("keys import keys.bak"))
    else:
        site.configure("a", {})
        objects = filled(site)
    site.run("backup", "objects.bak")
    expected = {**objects.expected(), "restore": [*restore, command("restore objects.bak")]}
    site.save("file", expected, [*kept, "objects.bak"])
    if site.release >= (0, 3, 0):
        (ROOT / "passphrase").write_text(PASSPHRASE)
        flags = "--repo repository --passphrase-file passphrase"
        site.run("repo", "init", *flags.split())
        site.run("backup", *flags.split())
        objects.change("second run")
        site.run("backup", *flags.split())
        restore = [command(f"repo verify {flags}"), command(f"restore --site {flags}")]
        site.save("repository", {**objects.expected(), "restore": restore}, [*kept, "repository", "passphrase"])
    site.end("stopped")


# Each data set, with the first release that can write it.
DATA_SETS: dict[Callable[[Site], None], Release] = {
    store: (0, 1, 0),
    cluster: (0, 1, 0),
    journal: (0, 1, 1),
    memory_journal: (0, 1, 1),
    write_threads: (0, 1, 1),
    backup: (0, 1, 1),
    automatic_store: (0, 1, 2),
    closed: (0, 1, 2),
    single: (0, 1, 2),
    index_and_disks: (0, 2, 0),
    witness: (0, 3, 0),
}


def isolate(scratch: str) -> None:
    """Gives the data the same paths, addresses and host name on every machine. It runs in new namespaces."""
    socket.sethostname("test")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "--bind", scratch, ROOT.parent], check=True)
    (ROOT / "memory").mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=700", "none", ROOT / "memory"], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the release's `star`")
    parser.add_argument("release", help="its number, such as 0.3.0")
    parser.add_argument("names", nargs="*", help="the data sets to write [default: all that are missing]")
    parser.add_argument("--scratch", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    release = tuple(int(number) for number in arguments.release.split("."))
    for write, since in DATA_SETS.items():
        archive = Path(__file__).resolve().parent / arguments.release / f"{write.__name__}.tar.xz"
        is_wanted = write.__name__ in arguments.names if arguments.names else not archive.exists()
        if release < since or not is_wanted:
            continue
        if arguments.scratch:
            isolate(arguments.scratch)
            site = Site(arguments.program.resolve(), release)
            try:
                write(site)
            except BaseException:
                site.print_logs()
                raise
            site.pack(archive)
            print(f"{archive.parent.name}/{archive.name}: {archive.stat().st_size} bytes")
            continue
        # Data disks must not be on a memory file system. The end of the PID namespace ends every server.
        with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch:
            unshare = [
                "unshare",
                "--map-root-user",
                "--mount",
                "--net",
                "--uts",
                "--pid",
                "--kill-child",
                "--mount-proc",
            ]
            words = [__file__, arguments.program, arguments.release, write.__name__, "--scratch", scratch]
            subprocess.run([*unshare, sys.executable, "-B", *words], check=True, env={"PATH": os.environ["PATH"]})


if __name__ == "__main__":
    main()
