#!/usr/bin/env python3
"""Measures one node of each S3 server, one after the other, and prints a table.

    lab/bench/measure-s3.py star=target/release/star minio=minio garage=garage seaweedfs=weed

The servers keep their files in the temporary directory, which should be on a disk.
"""

from __future__ import annotations

import argparse
import os
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from s3_systems import Client, System, free_ports, wait_until_done

KINDS = ("star", "minio", "garage", "seaweedfs")
ROUNDS = 3
SIZES = {"1 KiB": 1 << 10, "1 MiB": 1 << 20, "256 MiB": 256 << 20}
#: The objects of a round, for one client and for many.
CPU_OBJECTS = {"1 KiB": 300, "1 MiB": 50, "256 MiB": 1}
THROUGHPUT_OBJECTS = {"1 KiB": 1600, "1 MiB": 96}
THREADS = 16
#: The CPU time of a phase includes this time after it, for work that a server defers.
DEFERRED_SECONDS = 0.5
IDLE_SECONDS = 5


def put(client: Client, key: str, body: bytes) -> None:
    client.expect(200, "PUT", key, body)


def get(client: Client, key: str, body: bytes) -> None:
    if client.expect(200, "GET", key) != body:
        raise SystemExit(f"{key} has a wrong value")


def delete(client: Client, key: str, _: bytes) -> None:
    client.expect(204, "DELETE", key)


def send_all(port: int, request: Callable[[Client, str, bytes], None], objects: dict[str, bytes], threads: int) -> None:
    def send_share(thread: int) -> None:
        client = Client(port)
        for key in list(objects)[thread::threads]:
            request(client, key, objects[key])

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(send_share, range(threads)))


def run_round(system: System, size: str, count: int, threads: int) -> Iterator[tuple[str, float]]:
    objects = {os.urandom(8).hex(): os.urandom(SIZES[size]) for _ in range(count)}
    for method, request in (("PUT", put), ("GET", get)):
        before, began = system.cpu_seconds(), time.monotonic()
        send_all(system.port, request, objects, threads)
        elapsed = time.monotonic() - began
        time.sleep(DEFERRED_SECONDS)
        if threads == 1:
            yield f"{method} {size}, µs of CPU time", (system.cpu_seconds() - before) / count * 1e6
        else:
            yield f"{method} {size}, per second", count / elapsed
    send_all(system.port, delete, objects, threads)
    system.wait_until_idle()


def measure(system: System) -> Iterator[tuple[str, float]]:
    began = time.monotonic()
    with system.running():
        system.create_bucket()
        wait_until_done(lambda: put(Client(system.port), "first", b"1"))
        yield "ms from the start to the first PUT", (time.monotonic() - began) * 1e3
        system.wait_until_idle()
        before = system.cpu_seconds()
        time.sleep(IDLE_SECONDS)
        yield "µs of CPU time per second, idle", (system.cpu_seconds() - before) / IDLE_SECONDS * 1e6
        yield "MiB of resident memory, idle", system.memory_mib("VmRSS")
        for threads, counts in ((1, CPU_OBJECTS), (THREADS, THROUGHPUT_OBJECTS)):
            for size, count in counts.items():
                for _ in range(ROUNDS):
                    yield from run_round(system, size, count, threads)
        yield "MiB of resident memory, peak", system.memory_mib("VmHWM")


def parse_system(text: str) -> tuple[str, str]:
    kind, _, name = text.partition("=")
    program = shutil.which(name)
    if kind not in KINDS or program is None:
        raise argparse.ArgumentTypeError(f"{text} must be one of {', '.join(KINDS)}, then = and an existing program")
    return kind, os.path.abspath(program)


def format_cell(figures: list[float]) -> str:
    spread = f" ({min(figures):,.0f} to {max(figures):,.0f})" if len(figures) > 1 else ""
    return f"{median(figures):,.0f}{spread}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("systems", metavar="KIND=PROGRAM", type=parse_system, nargs="+")
    programs = dict(parser.parse_args().systems)
    rows: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for kind, program in programs.items():
        print(f"measuring {kind}", flush=True)
        with tempfile.TemporaryDirectory() as directory:
            for row, figure in measure(System(Path(directory), kind, program, free_ports())):
                rows[row][kind].append(figure)
    print("| |", " | ".join(programs), "|")
    for row, cells in rows.items():
        print(f"| {row} |", " | ".join(map(format_cell, cells.values())), "|")


if __name__ == "__main__":
    main()
