#!/usr/bin/env python3
"""Measures what request metrics add to the servers' CPU time: measure-metrics.py STAR [ROUNDS]

A machine's speed drifts by more than the effect. So a cluster with metrics and one without run at the same time, on one
core, and their loads on another. Each round has new clusters of three servers. They have no journal, which would make
the metrics' share smaller.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import socket
import statistics
import subprocess
import sys
import tempfile
from typing import Iterator

LOADS = {
    "SET, 64 clients": "--read-share 0 --clients 64",
    "SET, 256 in flight": "--read-share 0 --clients 4 --pipeline 64",
    "GET, 64 clients": "--read-share 1 --clients 64",
    "GET, 256 in flight": "--read-share 1 --clients 16 --pipeline 16",
}
SERVER_CORE, LOAD_CORE = map(str, sorted(os.sched_getaffinity(0))[:2])


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


@contextlib.contextmanager
def cluster(star: list[str], has_metrics: str) -> Iterator[str]:
    """Runs three servers, and yields the address of one."""
    servers = ", ".join(f'{{ name = "{name}", addr = "{free_address()}" }}' for name in "abc")
    settings = (f"cluster.servers=[{servers}]", "admin.listen=off", f"admin.request_metrics={has_metrics}")
    command = ["taskset", "-c", SERVER_CORE, *star, "up", "--temporary", *(f"--set={one}" for one in settings)]
    with tempfile.TemporaryDirectory() as home, subprocess.Popen(command, cwd=home, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout
            yield json.loads(process.stdout.readline())["servers"][0]["addr"]
        finally:
            process.terminate()


def measure(star: list[str], addresses: dict[str, str], load: str) -> tuple[float, float]:
    """Returns the microseconds per request, without metrics and with them."""
    command = ["taskset", "-c", LOAD_CORE, *star, "bench", "--seconds=4", "--transport=tcp", *load.split()]
    runs = {
        name: subprocess.Popen([*command, f"--connect={at}"], stdout=subprocess.PIPE) for name, at in addresses.items()
    }
    results = {name: json.loads(run.communicate()[0])["cpu_us_per_op"] for name, run in runs.items()}
    return results["false"], results["true"]


def main(program: str, rounds: str = "10") -> None:
    star = [os.path.abspath(program), "--json", "--config=/dev/null"]
    results: dict[str, list[tuple[float, float]]] = {name: [] for name in LOADS}
    for number in range(int(rounds)):
        print(f"round {number + 1} of {rounds}", file=sys.stderr)
        with contextlib.ExitStack() as stack:
            order = ("true", "false") if number % 2 else ("false", "true")
            addresses = {name: stack.enter_context(cluster(star, name)) for name in order}
            for name, load in LOADS.items():
                results[name].append(measure(star, addresses, load))
    print("| Load | Without metrics | Added by metrics | Standard error |\n| --- | ---: | ---: | ---: |")
    for name, pairs in results.items():
        added = [100 * math.log(on / off) for off, on in pairs]
        base, error = statistics.median(off for off, _ in pairs), statistics.stdev(added) / math.sqrt(len(added))
        print(f"| {name} | {base:.3g} µs | {statistics.mean(added):+.1f} % | {error:.1f} % |")


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    main(*sys.argv[1:])
