#!/usr/bin/env python3
"""Measures a very large object, and a listing among very many keys, on temporary servers.

    lab/bench/measure-objects.py target/release/star stream --gigabytes 5
    lab/bench/measure-objects.py target/release/star folders --keys 10000000

`stream` starts three servers with 512 MiB each. It pipes an object into `star put KEY -`, and compares the output of
`star get KEY` with it. Meanwhile `star bench` reads and writes 100 bytes over TCP, at all servers and at fixed rates.
The temporary directory needs three times the object's size.

`folders` spreads keys over 1,000 folders on one server, and prints the server's CPU time for listing those folders.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import os
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

BLOCK_BYTES = 1_000_000
FOLDERS = 1_000
READY_WITHIN = 30.0
LOADS = {"read": "--read-share 1 --rate 300 --clients 3", "write": "--read-share 0 --rate 60 --clients 6"}


def blocks(count: int, pattern: bytes) -> Iterator[bytearray]:
    """Yields the object in blocks. Each begins with its number, so that a block at a wrong offset is noticed."""
    block = bytearray(pattern)
    for number in range(count):
        struct.pack_into("<Q", block, 0, number)
        yield block


def proc_number(pid: int, file: str, field: str) -> int:
    """Returns a number from a file in /proc, or 0 if the process has ended."""
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/{file}").read_text().splitlines():
            if line.startswith(f"{field}:"):
                return int(line.split()[1])
    return 0


def frame(request: dict[str, Any]) -> bytes:
    text = json.dumps(request).encode()
    return struct.pack(">Q", len(text)) + text


def call(stream: io.BufferedRWPair, frames: list[bytes]) -> bytes:
    """Sends requests, waits for all responses, and returns the last."""
    stream.write(b"".join(frames))
    stream.flush()
    for _ in frames:
        response = stream.read(struct.unpack(">Q", stream.read(8))[0])
        if b'"ERROR"' in response:
            raise OSError(f"a request failed: {response!r}")
    return response


def connect(port: int) -> io.BufferedRWPair:
    return socket.create_connection(("127.0.0.1", port)).makefile("rwb")


def cpu_seconds(pid: int) -> float:
    """Reads the clock of `clock_getcpuclockid`, which also counts the threads that have ended."""
    return time.clock_gettime(~pid << 3 | 2)


@contextlib.contextmanager
def small_requests(star: list[str], seconds: float) -> Iterator[None]:
    """Runs the loads of small requests during the first seconds of a `with` block, and prints their latencies."""
    bench = [*star, "bench", "--json", "--transport", "tcp", "--keys", "100", "--seconds", str(seconds)]
    loads = {kind: subprocess.Popen([*bench, *load.split()], stdout=subprocess.PIPE) for kind, load in LOADS.items()}
    yield
    for kind, load in loads.items():
        note = "" if load.poll() is not None else " (the load outlasted the transfer: use fewer --seconds)"
        report = json.loads(load.communicate()[0])
        times = (report[kind]["p50_us"], report[kind]["p99_us"], report["open_loop"]["late_p99_us"])
        median, p99, late = (f"{time_us / 1000:.1f} ms" for time_us in times)
        print(f"  small {kind}s: median {median}, p99 {p99}, p99 of the generator's own delay {late}{note}")


def transfer(
    client: subprocess.Popen[bytes], servers: list[int], data: Iterator[bytearray], move: Callable[[bytearray], object]
) -> None:
    """Moves each block to or from the client, and prints the time and the peaks of memory."""
    start, client_kib, heap_kib = time.monotonic(), 0, 0
    for number, block in enumerate(data):
        move(block)
        if number % 20 == 0:
            client_kib = max(client_kib, proc_number(client.pid, "status", "VmHWM"))
            heap_kib = max(heap_kib, *(proc_number(pid, "status", "RssAnon") for pid in servers))
    rest, _ = client.communicate()
    if client.returncode != 0 or rest:
        raise SystemExit("the client failed, or returned too many bytes")
    print(f"  {time.monotonic() - start:.1f} s, client {client_kib >> 10} MiB, largest heap {heap_kib >> 10} MiB")


def measure_stream(star: list[str], servers: list[int], count: int, seconds: float) -> None:
    pattern = os.urandom(BLOCK_BYTES)
    print("idle")
    with small_requests(star, seconds):
        time.sleep(seconds + 2)

    print("star put")
    before = [proc_number(pid, "io", "write_bytes") for pid in servers]
    with small_requests(star, seconds):
        writer = subprocess.Popen([*star, "put", "large", "-"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        assert writer.stdin
        transfer(writer, servers, blocks(count, pattern), writer.stdin.write)
    written = max(proc_number(pid, "io", "write_bytes") - before[index] for index, pid in enumerate(servers))
    print(f"  at most {written / (count * BLOCK_BYTES):.3f} bytes to disk for each byte stored")

    print("star get")
    with small_requests(star, seconds):
        reader = subprocess.Popen([*star, "get", "large"], stdout=subprocess.PIPE)

        def compare(block: bytearray) -> None:
            if not reader.stdout or reader.stdout.read(len(block)) != block:
                raise SystemExit("star get returned other bytes")

        transfer(reader, servers, blocks(count, pattern), compare)


def measure_folders(server: int, port: int, keys: int) -> None:
    stream = connect(port)
    batch = [frame({"type": "SET", "key": f"data/{folder:04}/#########", "value": "x"}) for folder in range(FOLDERS)]
    for number in range(keys // FOLDERS):
        name = b"%09d" % number
        call(stream, [request.replace(b"#########", name) for request in batch])
    times, scan = [], frame({"type": "SCAN", "prefix": "data/", "delimiter": "/", "limit": FOLDERS})
    for _ in range(21):
        before = cpu_seconds(server)
        page = json.loads(call(stream, [scan]))
        time.sleep(0.02)  # The kernel updates a thread's time when it stops running.
        times.append(1000 * (cpu_seconds(server) - before))
        if len(page["prefixes"]) != FOLDERS:
            raise SystemExit(f"the listing has {len(page['prefixes'])} folders")
    print(f"CPU time: first {times[0]:.1f} ms, median {sorted(times)[10]:.1f} ms, most {max(times):.1f} ms")


def wait_until_serving(port: int) -> None:
    deadline = time.monotonic() + READY_WITHIN
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            call(connect(port), [frame({"type": "LIST", "prefix": ""})])
            return
        time.sleep(0.2)
    raise SystemExit("timed out waiting for the servers")


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("program", help="the star program, of a release build")
    arguments.add_argument("kind", choices=["stream", "folders"])
    arguments.add_argument("--gigabytes", type=float, default=5.0, help="the object's size")
    arguments.add_argument("--seconds", type=float, default=8.0, help="how long small requests are measured")
    arguments.add_argument("--keys", type=int, default=10_000_000)
    options = arguments.parse_args()
    names, capacity, sync = ("abc", 512 << 20, "always") if options.kind == "stream" else ("a", 0, "off")
    ports = dict(zip(names, free_ports(len(names))))
    with contextlib.ExitStack() as stack:
        disk, memory = (stack.enter_context(tempfile.TemporaryDirectory(dir=parent)) for parent in (None, "/dev/shm"))
        listed = ", ".join(f'{{ name = "{name}", addr = "127.0.0.1:{port}" }}' for name, port in ports.items())
        config = Path(disk, "config.toml")
        config.write_text(
            f'[cluster]\nservers = [{listed}]\n[store]\ndirectory = "{memory}"\ncapacity_bytes = {capacity}\n'
            f'[service]\ndirectory = "{disk}"\n[journal]\nsync = "{sync}"\n[log]\nlevel = "error"\n'
            '[admin]\nlisten = "off"\n'
        )
        star = [options.program, "--config", str(config)]
        servers = [stack.enter_context(subprocess.Popen([*star, "serve", "--name", name])) for name in ports]
        for server in servers:
            stack.callback(server.terminate)
        for port in ports.values():
            wait_until_serving(port)
        if options.kind == "stream":
            measure_stream(star, [one.pid for one in servers], int(options.gigabytes * 1000), options.seconds)
        else:
            measure_folders(servers[0].pid, ports["a"], options.keys)


if __name__ == "__main__":
    main()
