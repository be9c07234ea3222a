#!/usr/bin/env python3
"""Checks that Star demotes none of three healthy servers under full load. It needs root.

    lab/bench/measure-false-demotions.py target/release/star target/release/star-lab busy
    lab/bench/measure-false-demotions.py target/release/star target/release/star-lab sites
    lab/bench/measure-false-demotions.py target/release/star target/release/star-lab quiet --large

    quiet    with neither spinning processes nor distance
    busy     beside 50 processes that spin
    sites    with round trips of 20, 110 and 250 ms between the servers, and the lease that the manual advises for them

With --large, two more clients put objects of 40 MiB, with a pause of a second. Both use server a, because an origin
with a full outbox is the likeliest to be blamed. Failed puts are counted, and the check is void if none succeeds.

It also counts reports without a demotion, and lost leases. The exit code is 1 if a server is demoted, and 2 if the
check could not run.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from large_puts import LargePuts
from namespaces import addr, child, repeating
from sick_systems import NAMES, PORT, READY_SECONDS, SERVERS, History, Star, wait_until

ROUND_TRIPS_MS = {(0, 1): 20, (0, 2): 110, (1, 2): 250}
ROUND_TRIPS_PER_LEASE = 12
# The server of each client that puts large objects.
LARGE_PUT_SERVERS = [0, 0]
# Prints the milliseconds that a connection takes to open, which is one round trip.
TIME_CONNECT = """import socket, sys, time
began = time.monotonic()
socket.create_connection((sys.argv[1], int(sys.argv[2])), 5)
print(round(1000 * (time.monotonic() - began)))"""


def start_at_sites(star: Star) -> None:
    star.network.delay(star.stack, lambda one, other: ROUND_TRIPS_MS[min(one, other), max(one, other)] / 1000)
    lease_ms = ROUND_TRIPS_PER_LEASE * max(ROUND_TRIPS_MS.values())
    star.settings = [f"control.lease_ttl_ms = {lease_ms}", f"control.lease_drift_margin_ms = {lease_ms // 10}"]
    star.start()
    for (one, other), wanted in ROUND_TRIPS_MS.items():
        found = int(star.network.inside(one, sys.executable, "-c", TIME_CONNECT, addr(other), str(PORT)))
        print(f"a round trip from {NAMES[one]} to {NAMES[other]} takes {found} ms", flush=True)
        if found < wanted:
            raise OSError(f"the delay of {wanted} ms does not act")


def count_lost_leases(star: Star) -> list[int]:
    if not wait_until(lambda: all(map(star.status, SERVERS)), READY_SECONDS):
        raise OSError("a server does not respond")
    return [star.status(number)["counters"]["leases_lost"] for number in SERVERS]


def report(text: str) -> None:
    print(time.strftime("%T"), text, flush=True)


def check(star: Star, args: argparse.Namespace) -> int:
    """Prints what happened under the load, and returns the number of demotions."""
    if args.situation == "sites":
        start_at_sites(star)
    else:
        star.start()
    lost_before = count_lost_leases(star)
    history = History(star, SERVERS, report)
    puts = LargePuts(star, LARGE_PUT_SERVERS, report) if args.large else None
    history.poll()
    load = [args.lab, "--config", str(star.directory / "config.toml"), "bench", "--transport", "tcp", "--keys", "1000"]
    load += ["--read-share", "0.5", "--seconds", str(args.seconds)]
    with repeating(history.poll, 0.5), contextlib.ExitStack() as stack:
        if puts:
            stack.enter_context(puts.running())
        for _ in range(args.processes if args.situation == "busy" else 0):
            stack.enter_context(child("sh", "-c", "while :; do :; done"))
        if code := stack.enter_context(child(*load, stdin=subprocess.DEVNULL)).wait():
            print(f"the load ended with exit code {code}")
        print(f"load average: {os.getloadavg()[0]:.0f}")
    lost = [after - before for before, after in zip(lost_before, count_lost_leases(star))]

    print(f"\n| Server | Demotions | Times reported | Lost leases |\n{'| --- ' * 4}|")
    demotions = [len(history.times(number, lambda standing: standing.is_demoted)) for number in SERVERS]
    for number in SERVERS:
        reports = len(history.times(number, lambda standing: standing.reporters))
        print(f"| {NAMES[number]} | {demotions[number]} | {reports} | {lost[number]} |")
    committed = star.status(0)["counters"]["committed"]
    print(f"\n{committed:,} writes were committed, and the cluster document was read {history.polls:,} times.")
    if puts:
        succeeded, failed = puts.count()
        print(f"{succeeded:,} large puts succeeded, and {failed:,} failed.")
        if not any(demotions) and not succeeded:
            raise OSError("no large put succeeded")
    if not any(demotions) and (code or not committed):
        raise OSError("the load failed")
    return sum(demotions)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=os.path.abspath, help="the program `star`")
    parser.add_argument("lab", type=os.path.abspath, help="the program `star-lab`")
    parser.add_argument("situation", choices=["quiet", "busy", "sites"])
    parser.add_argument("--large", action="store_true", help="also put objects of 40 MiB at one server")
    parser.add_argument("--seconds", type=int, default=600)
    parser.add_argument("--processes", type=int, default=50, help="how many spin in the situation `busy`")
    parser.add_argument("--directory", default="/dev/shm", help="where the servers keep their journals")
    parser.add_argument("--logs", type=Path, help="a directory in which to keep the servers' logs")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with contextlib.ExitStack() as stack:
            demotions = check(Star(stack, args.program, args.directory, args.logs), args)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except OSError as error:
        print(f"not measured: {error}", file=sys.stderr)
        sys.exit(2)
    if demotions:
        sys.exit("error: a healthy server was demoted")


if __name__ == "__main__":
    main()
