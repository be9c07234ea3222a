#!/usr/bin/env python3
"""Measures how long writes stand still when two servers cannot reach each other.

    scripts/measure-cuts.py target/release/star --rounds 10

Starts five servers, each in a network namespace of its own (so it needs to be root, and touches no network of the
machine), writes to every star all the time, and cuts two servers off from each other, again and again:

    breaks    failLink at both: connections end, and new ones fail at once
    swallows  the network takes everything and delivers nothing, in both directions

The figure of a round is the longest time in which no write to some star was answered. Median and worst are printed.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import socket
import statistics
import struct
import sys
import tempfile
import threading
import time
from typing import Any

from namespaces import Network, addr, child, mac

NAMES = "abcde"
STARS = 8
# How long a write is waited for until it is sent to another server, as the project's own client does.
ANSWER_WITHIN = 5.0
HEALED_WITHIN = 60.0


class Connection:
    """JSON messages, see docs/use/json.md."""

    def __init__(self, number: int, timeout: float = ANSWER_WITHIN) -> None:
        self.socket = socket.create_connection((addr(number), 7000), timeout=timeout)
        self.reader = self.socket.makefile("rb")

    def ask(self, **message: object) -> dict[str, Any]:
        text = json.dumps(message).encode()
        self.socket.sendall(struct.pack(">Q", len(text)) + text)
        answer: dict[str, Any] = json.loads(self.reader.read(struct.unpack(">Q", self.reader.read(8))[0]))
        return answer


def ask(number: int, **message: object) -> dict[str, Any]:
    return Connection(number).ask(**message)


class Servers:
    def __init__(self, stack: contextlib.ExitStack, program: str) -> None:
        self.network = Network(stack, len(NAMES))
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="star-cuts-", dir="/dev/shm"))
        listed = ", ".join(f'{{ name = "{name}", addr = "{addr(i)}:7000" }}' for i, name in enumerate(NAMES))
        for number, name in enumerate(NAMES):
            own = [
                f"cluster.servers=[{listed}]",
                "cluster.open=true",
                "faults.allow=true",
                f'store.directory="{directory}/stores"',
                f'control.directory="{directory}/control"',
                'store.capacity_bytes="64 MiB"',
                'limits.value_bytes_max="1 MiB"',
            ]
            command = [*self.network.launcher(number), program, "serve", "--name", name]
            command += [word for one in own for word in ("--set", one)]
            with open(f"{directory}/{name}.log", "wb") as log:
                stack.enter_context(child(*command, stdout=log, stderr=log))

    def lead(self, here: int, there: int, to: str) -> None:
        """Makes one server send what is for another to this hardware address."""
        self.network.inside(
            here, "ip", "neigh", "replace", addr(there), "lladdr", to, "dev", "eth0", "nud", "permanent"
        )

    def cut(self, how: str, one: int, other: int) -> None:
        for here, there in ((one, other), (other, one)):
            if how == "breaks":
                ask(here, type="FAIL_LINK", server=NAMES[there])
            else:
                # Frames to an address of nobody: the bridge delivers them to no server.
                self.lead(here, there, "02:00:00:00:00:ff")

    def mend(self, how: str, one: int, other: int) -> None:
        for here, there in ((one, other), (other, one)):
            if how == "breaks":
                ask(here, type="FIX_LINK", server=NAMES[there])
            else:
                self.lead(here, there, mac(there))

    def wait_until_whole(self) -> None:
        ends = time.monotonic() + HEALED_WITHIN
        while time.monotonic() < ends:
            try:
                stars = ask(0, type="STATUS")["server"]["cluster"]["stars"]
                if stars and all(
                    len(star["members"]) == len(NAMES)
                    and not star["joining"]
                    and not star["learners"]
                    and not star.get("leaving")
                    for star in stars
                ):
                    return
            except (OSError, TypeError, KeyError, struct.error):
                pass
            time.sleep(0.05)
        sys.exit(f"the servers do not all serve every star after {HEALED_WITHIN} s")


class Writer(threading.Thread):
    """Writes to one key, again and again, each time until it is answered. Notes the longest time without an answer."""

    def __init__(self, number: int) -> None:
        super().__init__(daemon=True)
        self.number, self.count, self.last, self.longest, self.over = number, 0, time.monotonic(), 0.0, False

    def begin(self) -> None:
        self.last, self.longest = time.monotonic(), 0.0

    def end(self) -> float:
        return max(self.longest, time.monotonic() - self.last)

    def run(self) -> None:
        server, connection = self.number % len(NAMES), None
        while not self.over:
            self.count += 1
            message = {
                "type": "SET",
                "key": f"key {self.number}",
                "value": self.count,
                "request_id": f"{self.number} {self.count}",
            }
            while not self.over:
                try:
                    connection = connection or Connection(server)
                    answer = connection.ask(**message)
                    if answer["status"] == "OK":
                        now = time.monotonic()
                        self.longest, self.last = max(self.longest, now - self.last), now
                        break
                except (OSError, struct.error):
                    pass
                connection, server = None, (server + 1) % len(NAMES)
                time.sleep(0.005)
            time.sleep(0.01)


def measure(servers: Servers, how: str, rounds: int, seconds: float, chance: random.Random) -> None:
    writers = [Writer(number) for number in range(4 * STARS)]
    for writer in writers:
        writer.start()
    gaps = []
    for number in range(rounds + 1):
        time.sleep(1.0)
        for writer in writers:
            writer.begin()
        one, other = chance.sample(range(len(NAMES)), 2)
        if number > 0:
            servers.cut(how, one, other)
        time.sleep(seconds)
        gap = max(writer.end() for writer in writers)
        if number > 0:
            servers.mend(how, one, other)
            gaps.append(gap)
            print(f"{how}: {NAMES[one]} {NAMES[other]} {gap:.2f} s", flush=True)
        else:
            print(f"{how}: nothing is cut, to compare: {gap:.2f} s", flush=True)
        servers.wait_until_whole()
    for writer in writers:
        writer.over = True
    print(f"{how}: median {statistics.median(gaps):.2f} s, worst {max(gaps):.2f} s of {rounds}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="the program `star`")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=12.0, help="how long each cut lasts; longer than any gap")
    parser.add_argument("--how", default="breaks,swallows")
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        servers = Servers(stack, os.path.abspath(args.program))
        servers.wait_until_whole()
        for how in args.how.split(","):
            measure(servers, how, args.rounds, args.seconds, random.Random(args.seed))


main()
