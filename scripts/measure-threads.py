#!/usr/bin/env python3
"""Measures how much a server can do with one thread and with several: write threads, or reader threads.

    scripts/measure-threads.py target/release/star writers
    scripts/measure-threads.py target/release/star readers --rounds 5 --threads 1 2 4

Starts one server without a journal, and clients that only write, or only read. A round counts the operations of some
seconds, and the processor time that each thread took for them. The busiest thread is what stops a server that has
processors enough. So the capacity of a server is operations per second of processor time of that thread, and the
load's own time does not count. Each write thread has 256 writes in flight, and reader threads share 64 clients. The
numbers of threads take turns. The median is printed, with the lowest and the highest figure, and the median of the
rounds' ratios to the first number of threads.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import socket
import statistics
import struct
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

READY_WITHIN = 30.0
LOADS = {"writers": "--read-share 0 --clients 16 --writes-to leader", "readers": "--read-share 1 --clients 64"}
THREAD_NAMES = {"writers": "server-", "readers": "reader-"}
# So many writes of each client are under way at each thread: fewer would cost each thread more for every write.
PIPELINE = 16


def status(addr: str) -> dict[str, Any]:
    """Asks a server for its status, see DESIGN/wire.md."""
    host, port = addr.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=5) as connection:
        text = b'{"type":"STATUS"}'
        connection.sendall(struct.pack(">Q", len(text)) + text)
        reader = connection.makefile("rb")
        (length,) = struct.unpack(">Q", reader.read(8))
        server: dict[str, Any] = json.loads(reader.read(length))["server"]
        return server


def processor_seconds(pid: int, kind: str) -> dict[str, float]:
    """What each thread of this kind has taken."""
    taken = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        if (task / "comm").read_text().startswith(THREAD_NAMES[kind]):
            taken[task.name] = int((task / "schedstat").read_text().split()[0]) / 1e9
    return taken


def members(addr: str) -> list[str]:
    """The addresses of all write threads, once each serves some stars."""
    cluster = status(addr)["cluster"] or {"servers": [], "stars": []}
    led = {view["leader"] for view in cluster["stars"] if view["members"]}
    return [server["addr"] for server in cluster["servers"] if server["id"] in led]


def operations(addrs: list[str], kind: str) -> int:
    part, counter = ("counters", "stamped") if kind == "writers" else ("readers", "reads")
    return sum(status(addr)[part][counter] for addr in addrs)


def measure(program: str, kind: str, threads: int, seconds: float) -> float:
    writers, pipeline = (threads, PIPELINE * threads) if kind == "writers" else (1, 1)
    # The load has a processor of its own, as in `star compare`.
    cores = [str(core) for core in sorted(os.sched_getaffinity(0))]
    as_server, as_load = (["taskset", "-c", ",".join(some), program] for some in (cores[:-1] or cores, cores[-1:]))
    with socket.socket() as free, tempfile.TemporaryDirectory() as place:
        free.bind(("127.0.0.1", 0))
        addr = f"127.0.0.1:{free.getsockname()[1]}"
        free.close()
        config = Path(place, "config.toml")
        config.write_text(
            f'[cluster]\nservers = [{{ name = "a", addr = "{addr}" }}]\n[server]\n{kind} = {threads}\n'
            f'[store]\ndirectory = "{place}/store"\n[journal]\nsync = "off"\n[log]\nlevel = "error"\n'
        )
        server = subprocess.Popen([*as_server, "serve", "--name", "a", "--config", config])
        try:
            deadline = time.monotonic() + READY_WITHIN
            addrs: list[str] = []
            while len(addrs) < writers:
                if time.monotonic() > deadline:
                    raise SystemExit(f"the server has no {writers} threads that lead stars")
                time.sleep(0.1)
                with contextlib.suppress(OSError):
                    addrs = members(addr)
            load = [*as_load, "bench", "--config", str(config), "--connect", addr, *LOADS[kind].split()]
            load += ["--transport", "tcp", "--pipeline", str(pipeline), "--seconds", str(seconds + 3)]
            with subprocess.Popen(load, stdout=subprocess.DEVNULL) as bench:
                time.sleep(3)  # The keys are written, and the load has begun.
                done, before = operations(addrs, kind), processor_seconds(server.pid, kind)
                time.sleep(seconds)
                done, after = operations(addrs, kind) - done, processor_seconds(server.pid, kind)
                if bench.wait() != 0:
                    raise SystemExit("the load failed")
            return done / max(after[thread] - before[thread] for thread in after)
        finally:
            server.terminate()
            server.wait()


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("program", help="the star program, of a release build")
    arguments.add_argument("kind", choices=LOADS)
    arguments.add_argument("--rounds", type=int, default=9)
    arguments.add_argument("--seconds", type=float, default=2.0)
    arguments.add_argument("--threads", type=int, nargs="+", default=[1, 2])
    options = arguments.parse_args()
    found: dict[int, list[float]] = {threads: [] for threads in options.threads}
    for _ in range(options.rounds):
        for threads, rates in found.items():
            rates.append(measure(options.program, options.kind, threads, options.seconds))
    for threads, rates in found.items():
        median, least, most = (round(rate, -2) for rate in (statistics.median(rates), min(rates), max(rates)))
        print(f"{options.kind} = {threads}: {median:,.0f} per second of the busiest one ({least:,.0f} to {most:,.0f})")
    first, *others = found
    for threads in others:
        ratio = statistics.median(rate / base for rate, base in zip(found[threads], found[first], strict=True))
        print(f"{threads} beside {first}, round by round: {ratio:.2f}")


if __name__ == "__main__":
    main()
