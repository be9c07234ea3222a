#!/usr/bin/env python3
"""Measures S3 servers that hold more objects of 100 bytes than fit into 512 MiB. It needs root.

    cargo build --release --bin star --example copy_objects
    lab/bench/measure-many-objects.py load one star target/release/star --objects 30000000
    lab/bench/measure-many-objects.py load three three target/release/star --objects 10000000
    lab/bench/measure-many-objects.py load garage garage garage --seconds 1800
    lab/bench/measure-many-objects.py load minio minio minio --seconds 1800
    lab/bench/measure-many-objects.py measure one three garage minio
    lab/bench/measure-many-objects.py restarts one

`load` fills a directory: Star in bulk, and the others through S3 for the given time. It continues an earlier load.
`measure` starts the servers of each directory in turn, checks a sample, and prints the CPU time of each request.
`restarts` kills them after some writes, and times the starts that follow.
Star needs 400 bytes of disk for each object and server.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import itertools
import json
import os
import random
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

from s3_systems import BUCKET, Client, System, free_ports, wait_until_done

LIMIT_BYTES = 512 << 20
TEMPLATES = 256
LOAD_THREADS = 16
RESTARTS = 5
PUTS_BEFORE_KILL = (0, 3_000, 6_000, 50_000)


def key_of(number: int) -> str:
    """Returns the key that `copy_objects` gives an object."""
    return f"objects/{number * 0x9E3779B97F4A7C15 % 2**64:016x}"


def value_of(number: int) -> bytes:
    return random.Random(number % TEMPLATES).randbytes(100)


def check_get(client: Client, number: int) -> None:
    if client.expect(200, "GET", key_of(number)) != value_of(number):
        raise SystemExit(f"object {number} has a wrong value")


def check_page(client: Client, number: int) -> None:
    query = f"list-type=2&prefix=objects%2F&start-after={quote(min(key_of(number), 'objects/c'), safe='')}"
    keys = re.findall(rb"<Key>(.*?)</Key>", client.expect(200, "GET", "", query=query))
    if len(keys) != 1000 or keys != sorted(set(keys)):
        raise SystemExit(f"the page after object {number} is wrong")


@dataclasses.dataclass
class State:
    """What a directory holds."""

    kind: str
    program: str
    ports: list[int]
    objects: int = 0

    @staticmethod
    def read(directory: Path) -> State:
        return State(**json.loads((directory / "state.json").read_text()))

    def write(self, directory: Path) -> None:
        (directory / "state.json").write_text(json.dumps(dataclasses.asdict(self)))


def put_templates(client: Client) -> None:
    for number in range(TEMPLATES):
        client.expect(200, "PUT", f"template-{number}", value_of(number))


def load_in_bulk(system: System, first: int, end: int) -> None:
    address, variables = system.addresses[0], {}
    if system.kind == "star":
        key_file = system.directory / "data" / "client.key"
        address, variables = json.loads(key_file.read_text())["addresses"][0], {"STAR_KEY_FILE": str(key_file)}
    loader = Path(system.program).with_name("examples") / "copy_objects"
    subprocess.run([loader, address, f"{BUCKET}/", str(first), str(end)], env=os.environ | variables, check=True)


def load_for(system: System, first: int, seconds: float) -> int:
    numbers, deadline = itertools.count(first), time.monotonic() + seconds

    def write(_: int) -> None:
        client = Client(system.port)
        while time.monotonic() < deadline:
            number = next(numbers)
            client.expect(200, "PUT", key_of(number), value_of(number))

    with ThreadPoolExecutor(LOAD_THREADS) as pool:
        list(pool.map(write, range(LOAD_THREADS)))
    return next(numbers)


def describe_memory(system: System) -> str:
    return f"heap {system.memory_mib('RssAnon'):.1f} MiB, shared memory {system.memory_mib('RssShmem'):.1f} MiB"


def load(directory: Path, state: State, objects: int, seconds: float) -> None:
    system = System(directory, state.kind, state.program, state.ports)
    with system.running(LIMIT_BYTES):
        if state.objects == 0:
            system.create_bucket()
            put_templates(Client(system.port))
        wait_until_done(lambda: Client(system.port).expect(200, "GET", "template-0"))
        began, before = time.monotonic(), system.cpu_seconds()
        if state.kind in ("star", "three"):
            load_in_bulk(system, state.objects, objects)
            state.objects = max(state.objects, objects)
        else:
            state.objects = load_for(system, state.objects, seconds)
        state.write(directory)
        cost = f"{time.monotonic() - began:.0f} s, CPU time {system.cpu_seconds() - before:.0f} s"
        system.wait_until_idle()
        memory = describe_memory(system)
    disk = sum(path.stat().st_blocks * 512 for path in directory.rglob("*"))
    print(f"{state.objects:,} objects: load {cost}, {memory}, disk {disk >> 20:,} MiB")


@contextlib.contextmanager
def cold_start(system: System) -> Iterator[float]:
    """Runs the servers from an empty page cache. Yields the seconds until their first response."""
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("3")
    began = time.monotonic()
    with system.running(LIMIT_BYTES):
        wait_until_done(lambda: check_get(Client(system.port), 0))
        yield time.monotonic() - began


def measure(directory: Path) -> None:
    state = State.read(directory)
    system = System(directory, state.kind, state.program, state.ports)
    objects, suffix = state.objects, f"{time.time():.0f}"
    print(f"{state.kind}, {objects:,} objects")
    with cold_start(system) as seconds:
        print(f"  start until the first GET: {seconds:.2f} s")
        system.wait_until_idle()
        client = Client(system.port)
        requests: list[tuple[str, int, Callable[[int], object]]] = [
            ("cold GET", 3000, lambda number: check_get(client, number)),
            ("HEAD of a missing key", 3000, lambda number: client.expect(404, "HEAD", f"{key_of(number)}-missing")),
            ("PUT of a new key", 3000, lambda n: client.expect(200, "PUT", f"{key_of(n)}-{suffix}", value_of(n))),
            ("page of 1,000 keys", 50, lambda number: check_page(client, number)),
        ]
        for name, count, request in requests:
            before, began = system.cpu_seconds(), time.monotonic()
            for number in random.sample(range(objects), count):
                request(number)
            cpu, wall = system.cpu_seconds() - before, time.monotonic() - began
            print(f"  {name}: {cpu / count * 1e6:,.0f} µs of CPU time, {wall / count * 1e6:,.0f} µs in all")
        print(f"  afterwards: {describe_memory(system)}", flush=True)


def put_new_keys(system: System, count: int) -> None:
    suffix = time.time_ns()

    def write(first: int) -> None:
        client = Client(system.port)
        for number in range(first, count, LOAD_THREADS):
            client.expect(200, "PUT", f"{key_of(number)}-{suffix}", value_of(number))

    with ThreadPoolExecutor(LOAD_THREADS) as pool:
        list(pool.map(write, range(LOAD_THREADS)))


def measure_restarts(directory: Path) -> None:
    state = State.read(directory)
    system = System(directory, state.kind, state.program, state.ports)
    print(f"{state.kind}, {state.objects:,} objects")
    for count in PUTS_BEFORE_KILL:
        with cold_start(system):
            system.wait_until_idle()
            put_new_keys(system, count)
            for pid in system.pids:
                os.kill(pid, signal.SIGKILL)
        times = []
        for _ in range(RESTARTS):
            with cold_start(system) as seconds:
                times.append(f"{seconds:.2f}")
        print(f"  starts after {count:,} PUTs and a kill: {', '.join(times)} s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    loader = commands.add_parser("load")
    loader.add_argument("directory", type=Path)
    loader.add_argument("kind", choices=["star", "three", "garage", "minio"])
    loader.add_argument("program")
    loader.add_argument("--objects", type=int, default=3_000_000, help="how many objects Star holds afterwards")
    loader.add_argument("--seconds", type=float, default=1800, help="how long the others are loaded")
    commands.add_parser("measure").add_argument("directories", type=Path, nargs="+")
    commands.add_parser("restarts").add_argument("directories", type=Path, nargs="+")
    args = parser.parse_args()
    if args.command != "load":
        for directory in args.directories:
            (measure if args.command == "measure" else measure_restarts)(directory.resolve())
        return
    directory = args.directory.resolve()
    directory.mkdir(exist_ok=True)
    state = State(args.kind, args.program, free_ports())
    if (directory / "state.json").exists():
        state = State.read(directory)
    state.program = os.path.abspath(shutil.which(args.program) or args.program)
    load(directory, state, args.objects, args.seconds)


if __name__ == "__main__":
    main()
