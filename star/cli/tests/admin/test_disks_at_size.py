"""Servers with gigabytes of objects on loop devices. They need root, and print their measurements."""

from __future__ import annotations

import fcntl
import json
import os
import random
import struct
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import starstore
from deployment import Deployment, eventually, metric
from loop_disks import mount_disk

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

GB = 10**9
MIB = 2**20
NOISE = random.Random(0).randbytes(8 * MIB)
EXT4_SHUTDOWN = 0x8004587D
WITHOUT_FLUSH = struct.pack("I", 2)
SETTINGS = '[store]\ncapacity_bytes = "256 MiB"\n'


def unplug(disk: Path) -> None:
    """Makes every call fail, discards what is not synced, and leaves an empty mount point."""
    descriptor = os.open(disk, os.O_RDONLY)
    fcntl.ioctl(descriptor, EXT4_SHUTDOWN, WITHOUT_FLUSH)
    os.close(descriptor)
    subprocess.run(["umount", "--lazy", disk], check=True)


def on_disks(*disks: Path) -> str:
    return f"--set=journal.data_directories={json.dumps([str(disk) for disk in disks])}"


def value(number: int, version: int, size: int) -> bytes:
    return struct.pack("<QQ", number, version) + NOISE[number + version :][: size - 16]


def fill(star: Deployment, count: int, size: int) -> None:
    store = starstore.connect(star.addrs["a"], timeout=60)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda number: store.set(f"key-{number}", value(number, 0, size)), range(count)))


def status(star: Deployment) -> dict[str, Any]:
    return dict(json.loads(star.attempt("status", "--json").stdout))


def used_bytes(directory: Path) -> int:
    return int(subprocess.run(["du", "-sB1", directory], capture_output=True).stdout.split()[0])


def await_placement(star: Deployment, stars_of_each: dict[str, int]) -> None:
    def observe() -> tuple[dict[str, int], object]:
        found = status(star)
        members = [name for one in found["stars"] for name in one["members"]]
        return {name: members.count(name) for name in stars_of_each}, found["storage"]["moved"]

    eventually(observe, (stars_of_each, {}), timeout_s=900)


def test_disks_are_lost_added_and_drained_under_load(star: Deployment) -> None:
    count = 6 * GB // MIB
    disks = {name: [mount_disk(star, f"{name}{size}", size * GB) for size in (4, 5, 6)] for name in "abc"}
    new_disk = mount_disk(star, "new", 4 * GB)
    star.configure("abc", SETTINGS)
    for name in "abc":
        star.start(name, on_disks(*disks[name]))
    star.await_ready("abc")
    fill(star, count, MIB)
    versions = [0] * count
    is_done = threading.Event()

    def load(worker: int) -> list[float]:
        """Each worker has its own keys, so it knows their values. It reads through any server."""
        stores = [starstore.connect(addr, transport="tcp") for addr in star.addrs.values()]
        latencies = []
        while not is_done.wait(0.02):
            number = random.randrange(worker, count, 3)
            began = time.monotonic()
            if random.random() < 0.2:
                versions[number] += 1
                stores[worker].set(f"key-{number}", value(number, versions[number], MIB))
            assert bytes(random.choice(stores)[f"key-{number}"]) == value(number, versions[number], MIB), number
            latencies.append(time.monotonic() - began)
        return latencies

    def damaged() -> int:
        return int(metric(star.admin["a"], "star_journal_damaged"))

    with ThreadPoolExecutor(3) as pool:
        workers = [pool.submit(load, worker) for worker in range(3)]
        try:
            began = time.monotonic()
            unplug(disks["a"][1])
            eventually(lambda: damaged() > 0)
            star.run("disk", "add", str(new_disk), "--name", "b")
            eventually(damaged, 0, timeout_s=600)
            print(f"the lost disk is repaired after {time.monotonic() - began:.0f} s")
            star.run("disk", "remove", str(disks["a"][1]), "--name", "a")
            began = time.monotonic()
            star.run("disk", "drain", str(disks["c"][0]), "--name", "c")
            print(f"the drain took {time.monotonic() - began:.0f} s")
            subprocess.run(["umount", disks["c"][0]], check=True)
        finally:
            is_done.set()
        latencies = [latency for worker in workers for latency in worker.result()]
    print(f"{len(latencies)} checked operations, the slowest in {max(latencies):.1f} s")
    assert used_bytes(new_disk) > 10 * MIB

    eventually(lambda: star.attempt("status", "--check").returncode, 0)
    for server in star.servers.values():
        server.terminate()
    for name, server in star.servers.items():
        server.wait()
        journal = f".star/journal/star/{name}"
        print(star.run("store", "verify", journal).decode())
        assert star.run("store", "dump", journal).count(b"key-") == count


def test_growing_from_three_to_six_servers_frees_space(star: Deployment) -> None:
    star.configure("abc", f"replicas = 3\nstars = 64\n{SETTINGS}")
    star.start("abc")
    star.await_ready("abc")
    fill(star, 3 * GB // (MIB // 4), MIB // 4)
    journals = [star.directory / ".star/journal/star" / name for name in "abc"]
    before = [used_bytes(journal) for journal in journals]
    began = time.monotonic()
    for name in "def":
        star.addrs[name], star.admin[name] = star.reserve(), star.reserve()
    listed = ", ".join(
        f'{{ name = "{name}", addr = "{addr}", zone = "rack-{name}" }}' for name, addr in star.addrs.items()
    )
    star.start("def", f"--set=cluster.servers=[{listed}]")
    await_placement(star, dict.fromkeys("abcdef", 32))

    def freed() -> list[float]:
        return [round(1 - used_bytes(journal) / size, 3) for journal, size in zip(journals, before)]

    eventually(lambda: min(freed()) >= 0.45 or freed(), timeout_s=300)
    print(f"after {time.monotonic() - began:.0f} s the old servers have freed {freed()}")


def test_servers_of_unequal_sizes_fill_evenly(star: Deployment) -> None:
    disks = {name: mount_disk(star, name, GB if name in "abc" else 2 * GB) for name in "abcdef"}
    star.configure("abcdef", f"replicas = 3\nstars = 64\n{SETTINGS}")
    for name, disk in disks.items():
        star.start(name, on_disks(disk))
    star.await_ready("abcdef")

    def is_balanced() -> bool:
        members = [name for one in status(star)["stars"] for name in one["members"]]
        return len(members) == 3 * 64 and all(members.count(name) <= 22 for name in "abc")

    eventually(is_balanced, timeout_s=600)
    fill(star, 3 * GB // 2 // (MIB // 8), MIB // 8)
    shares = [round(1 - (found := os.statvfs(disk)).f_bavail / found.f_blocks, 3) for disk in disks.values()]
    print(f"the used shares are {shares}")
    assert max(shares) <= 1.2 * min(shares)


def test_a_cold_range_and_a_large_write_cost_about_their_size(star: Deployment) -> None:
    size = 8 * MIB
    count = 2 * GB // size
    disk = mount_disk(star, "disk", 4 * GB)
    statistics = Path(f"/sys/dev/block/{os.major(disk.stat().st_dev)}:{os.minor(disk.stat().st_dev)}/stat")

    def transferred() -> tuple[int, int]:
        """Returns the bytes that the device has read and written."""
        os.sync()
        sectors = statistics.read_text().split()
        return int(sectors[2]) * 512, int(sectors[6]) * 512

    star.configure("a", f'{SETTINGS}[journal]\ndirectory = "{disk}"\nscrub_bytes_per_second = 0')
    star.start("a")
    star.await_ready("a")
    before = transferred()[1]
    fill(star, count, size)
    amplification = (transferred()[1] - before) / (count * size)
    for path in disk.rglob("values-*"):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    costs = []
    for number in range(count // 4, count // 2):
        start = random.randrange(size // 2)
        before = transferred()[0]
        found = star.run("get", f"key-{number}", f"--range={start}+4096")
        assert found == value(number, 0, size)[start : start + 4096]
        costs.append(transferred()[0] - before)
    print(f"{amplification:.3f} bytes written for each byte; a range read {min(costs)} to {max(costs)} bytes")
    assert amplification <= 1.15
    assert 4096 <= max(costs) <= 128 * 1024
