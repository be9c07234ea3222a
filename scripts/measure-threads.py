#!/usr/bin/env python3
"""Measures how a server's throughput scales with its number of write threads or reader threads.

    scripts/measure-threads.py target/release/star writers
    scripts/measure-threads.py target/release/star readers --rounds 5 --threads 1 2 4

Starts one server without a journal, and a write-only or read-only load. A round counts the operations of a few
seconds, and the CPU time of each thread. With enough CPUs the busiest thread is the bottleneck, so the result is
operations per CPU second of that thread. The load generator's time does not count. Each write thread has 256 writes
in flight, and reader threads share 64 clients. The thread counts are interleaved. Prints the median, minimum and
maximum, and the median per-round ratio to the first thread count.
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
# Writes in flight per client and write thread. Fewer would mean smaller batches and a higher cost per write.
PIPELINE = 16


def status(addr: str) -> dict[str, Any]:
    """Asks a server for its status, see docs/use/json.md."""
    host, port = addr.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=5) as connection:
        text = b'{"type":"STATUS"}'
        connection.sendall(struct.pack(">Q", len(text)) + text)
        reader = connection.makefile("rb")
        (length,) = struct.unpack(">Q", reader.read(8))
        server: dict[str, Any] = json.loads(reader.read(length))["server"]
        return server


def cpu_seconds(pid: int, kind: str) -> dict[str, float]:
    """Returns the CPU seconds that each thread of this kind has used."""
    used = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        # Other threads may end meanwhile.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if (task / "comm").read_text().startswith(THREAD_NAMES[kind]):
                used[task.name] = int((task / "schedstat").read_text().split()[0]) / 1e9
    return used


def leader_addresses(addr: str) -> list[str]:
    """Returns the addresses of the write threads that lead a star."""
    cluster = status(addr)["cluster"] or {"servers": [], "stars": []}
    led = {view["leader"] for view in cluster["stars"] if view["members"]}
    return [server["addr"] for server in cluster["servers"] if server["id"] in led]


def operations(addrs: list[str], kind: str) -> int:
    part, counter = ("counters", "stamped") if kind == "writers" else ("readers", "reads")
    return sum(status(addr)[part][counter] for addr in addrs)


def measure(program: str, kind: str, threads: int, seconds: float) -> float:
    writers, pipeline = (threads, PIPELINE * threads) if kind == "writers" else (1, 1)
    # The load generator has its own CPU, as in `star compare`.
    cores = [str(core) for core in sorted(os.sched_getaffinity(0))]
    as_server, as_load = (["taskset", "-c", ",".join(some), program] for some in (cores[:-1] or cores, cores[-1:]))
    with socket.socket() as free, tempfile.TemporaryDirectory() as directory:
        free.bind(("127.0.0.1", 0))
        addr = f"127.0.0.1:{free.getsockname()[1]}"
        free.close()
        config = Path(directory, "config.toml")
        config.write_text(
            f'[cluster]\nservers = [{{ name = "a", addr = "{addr}" }}]\n[server]\n{kind} = {threads}\n'
            f'[store]\ndirectory = "{directory}/store"\n[journal]\nsync = "off"\n[log]\nlevel = "error"\n'
        )
        server = subprocess.Popen([*as_server, "serve", "--name", "a", "--config", config])
        try:
            deadline = time.monotonic() + READY_WITHIN
            addrs: list[str] = []
            while len(addrs) < writers:
                if time.monotonic() > deadline:
                    raise SystemExit(f"timed out waiting for {writers} write threads to lead stars")
                time.sleep(0.1)
                with contextlib.suppress(OSError):
                    addrs = leader_addresses(addr)
            load = [*as_load, "bench", "--config", str(config), "--connect", addr, *LOADS[kind].split()]
            load += ["--transport", "tcp", "--pipeline", str(pipeline), "--seconds", str(seconds + 3)]
            with subprocess.Popen(load, stdout=subprocess.DEVNULL) as bench:
                time.sleep(3)  # Wait until the keys are written and the load is running.
                done, before = operations(addrs, kind), cpu_seconds(server.pid, kind)
                time.sleep(seconds)
                done, after = operations(addrs, kind) - done, cpu_seconds(server.pid, kind)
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
        print(f"{options.kind} = {threads}: {median:,.0f} per CPU second, busiest thread ({least:,.0f} to {most:,.0f})")
    first, *others = found
    for threads in others:
        ratio = statistics.median(rate / base for rate, base in zip(found[threads], found[first], strict=True))
        print(f"{threads} threads against {first}, median ratio per round: {ratio:.2f}")


if __name__ == "__main__":
    main()
