#!/usr/bin/env python3
"""Measures how long a cluster takes to grow from three to eight servers, with three replicas.

    lab/bench/measure-growth.py target/release/star --peer /path/to/another/star

A client writes and reads throughout. Afterwards every object is read from each of its replicas. The rate limit is low,
so that it bounds the time. The exit code is 1 if a request fails, an object is wrong, or a shard moves needlessly.
It is also 1 if the program takes more than a third of the peer's time.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

OLD = "abc"
NEW = "defgh"
REPLICAS = 3
VALUE_BYTES = 16_384
TIMEOUT = 1800.0


@dataclass
class Result:
    seconds: float
    copies: int
    requests: int


def value(number: int) -> str:
    return f"{number:08}" * (VALUE_BYTES // 8)


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    end = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > end:
            sys.exit(f"error: timed out until {what}")
        time.sleep(0.2)


class Cluster:
    """Servers on free ports of the loopback interface, with their files in one directory."""

    def __init__(self, directory: Path, settings: list[str]) -> None:
        self.directory = directory
        self.settings = settings
        self.config = directory / "config.toml"
        self.processes: list[subprocess.Popen[bytes]] = []
        with contextlib.ExitStack() as stack:
            sockets = {name: stack.enter_context(socket.create_server(("127.0.0.1", 0))) for name in OLD + NEW}
            self.ports: dict[str, int] = {name: one.getsockname()[1] for name, one in sockets.items()}

    def start(self, program: str, names: str, configured: str) -> None:
        servers = ", ".join(f'{{ name = "{name}", addr = "127.0.0.1:{self.ports[name]}" }}' for name in configured)
        lines = [
            f"cluster.servers = [{servers}]",
            f'store.directory = "{self.directory}/stores"',
            f'service.directory = "{self.directory}/data"',
            'admin.listen = "off"',
            *self.settings,
        ]
        staged = self.config.with_suffix(".new")
        staged.write_text("\n".join(lines) + "\n")
        staged.replace(self.config)
        for name in names:
            with open(self.directory / f"{name}.log", "ab") as log:
                words = [program, "--config", str(self.config), "serve", "--name", name]
                self.processes.append(subprocess.Popen(words, stdout=log, stderr=log))

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()

    def ask(self, name: str, **message: object) -> dict[str, Any]:
        """Sends one JSON request. A server that is not up yet gives an empty response."""
        text = json.dumps(message).encode()
        try:
            with socket.create_connection(("127.0.0.1", self.ports[name]), 60) as link, link.makefile("rb") as stream:
                link.sendall(struct.pack(">Q", len(text)) + text)
                response: dict[str, Any] = json.loads(stream.read(*struct.unpack(">Q", stream.read(8))))
                return response
        except (OSError, struct.error):
            return {}

    def views(self) -> list[dict[str, Any]]:
        state = self.ask("a", type="STATUS").get("server", {}).get("cluster") or {}
        views: list[dict[str, Any]] = state.get("stars", [])
        return views

    def serves_all(self, name: str) -> bool:
        stars = self.ask(name, type="STATUS").get("server", {}).get("stars")
        return bool(stars) and all(star["serving"] for star in stars)


def is_even(views: list[dict[str, Any]]) -> bool:
    if not views or any(view.get(role) for view in views for role in ("learners", "joining", "leaving")):
        return False
    counts = [sum(server in view["members"] for view in views) for server in range(len(OLD + NEW))]
    return max(counts) - min(counts) <= 1 and sum(counts) == REPLICAS * len(views)


def places(views: list[dict[str, Any]]) -> set[tuple[int, int]]:
    return {(star, server) for star, view in enumerate(views) for server in view["members"] + view.get("learners", [])}


def send_requests(program: str, cluster: Cluster, is_done: threading.Event) -> int:
    """Writes and reads back with the program's own client, and returns the number of requests. A failure raises."""

    def run(*words: str) -> str:
        command = [program, "--config", str(cluster.config), *words, "--timeout", "1min"]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()

    rounds = 0
    while not is_done.wait(0.25):
        rounds += 1
        key = f"live-{rounds % 200}"
        run("put", key, str(rounds))
        if (found := run("get", key)) != str(rounds):
            raise ValueError(f"{key} is {found}, and should be {rounds}")
    return 2 * rounds


def verify(cluster: Cluster, objects: int) -> None:
    for number in range(objects):
        responses = [cluster.ask(name, type="GET", key=f"key-{number}") for name in OLD + NEW]
        found = [response.get("value") for response in responses if response.get("status") == "OK"]
        if found != [value(number)] * REPLICAS:
            sys.exit(f"error: key-{number} is wrong, or has {len(found)} replicas")


def grow(program: str, stars: int, args: argparse.Namespace) -> Result:
    settings = [
        f"cluster.replicas = {REPLICAS}",
        f"cluster.stars = {stars}",
        f'replication.copy_bytes_per_second = "{args.rate}"',
        f'control.lease_ttl_ms = "{args.lease}"',
        'store.capacity_bytes = "128 MiB"',
    ]
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Cluster(Path(directory), settings)) as cluster:
        cluster.start(program, OLD, OLD)
        wait_until("the cluster serves", lambda: all(map(cluster.serves_all, OLD)))
        for first in range(0, args.objects, 32):
            numbers = range(first, min(first + 32, args.objects))
            entries = [{"key": f"key-{number}", "value": value(number)} for number in numbers]

            def is_written(entries: list[dict[str, str]] = entries) -> bool:
                results = cluster.ask("a", type="SET", entries=entries).get("results", [{}])
                return all(result.get("status") == "OK" for result in results)

            wait_until("the objects are written", is_written)
        known = places(cluster.views())
        copies = 0
        is_done = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            client = pool.submit(send_requests, program, cluster, is_done)

            def has_grown() -> bool:
                nonlocal known, copies
                if views := cluster.views():
                    copies += len(places(views) - known)
                    known = places(views)
                return is_even(views) or client.done()

            try:
                began = time.monotonic()
                cluster.start(program, NEW, OLD + NEW)
                wait_until("the shards are spread", has_grown)
                seconds = time.monotonic() - began
            finally:
                is_done.set()
            requests = client.result()
        # Until then the leaders change, and a server may not answer for a moment.
        while True:
            views = cluster.views()
            time.sleep(5)
            if views == cluster.views():
                break
        verify(cluster, args.objects)
    result = Result(seconds, copies, requests)
    print(f"{stars} shards, {program}: {seconds:.0f} s, {copies} copies, {requests} requests, none failed", flush=True)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program")
    parser.add_argument("--peer", help="a program to compare with")
    parser.add_argument("--stars", type=int, nargs="+", default=[8, 16, 64], help="the numbers of shards")
    parser.add_argument("--objects", type=int, default=4096, help="of 16 KiB each")
    parser.add_argument("--rate", default="512 KiB", help="[replication] copy_bytes_per_second")
    parser.add_argument("--lease", default="3 s", help="[control] lease_ttl_ms")
    args = parser.parse_args()
    failures = []
    for stars in args.stars:
        own = grow(args.program, stars, args)
        needed = -(-stars * REPLICAS * len(NEW) // len(OLD + NEW))
        if own.copies > needed:
            failures.append(f"{stars} shards: {own.copies} copies were made, and {needed} are needed")
        if args.peer:
            ratio = own.seconds / grow(args.peer, stars, args).seconds
            print(f"{stars} shards: {ratio:.2f} of the peer's time", flush=True)
            if ratio > 1 / 3:
                failures.append(f"{stars} shards: more than a third of the peer's time")
    if failures:
        sys.exit("error: " + "; ".join(failures))


if __name__ == "__main__":
    main()
