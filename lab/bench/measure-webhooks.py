#!/usr/bin/env python3
"""Measures the time from a PUT to its webhook, and counts the events that kills lose.

    lab/bench/measure-webhooks.py star=target/release/star three=target/release/star minio=minio

`star` is one process, and `three` has three servers and a gateway. MinIO is measured without and with `queue_dir`.
The trial kills each process in turn, then the receiver, and then all processes at once.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import quantiles

from s3_systems import Client, System, free_ports, server, wait_until_done

sys.path.append(str(Path(__file__).resolve().parents[1] / "test_support/python"))

from webhook_receiver import Post, Receiver
from webhook_trial import Attempt, Fault, ReceiverProcess, Result, run_trial

CONFIGURATION = b"""<NotificationConfiguration><QueueConfiguration><Queue>arn:minio:sqs::BENCH:webhook</Queue>
<Event>s3:ObjectCreated:*</Event><Event>s3:ObjectRemoved:*</Event></QueueConfiguration></NotificationConfiguration>"""
WARM_UP = 5


class Site(contextlib.ExitStack):
    """A system whose bucket sends its events to a URL."""

    def __init__(self, kind: str, program: str, has_queue: bool, url: str) -> None:
        super().__init__()
        directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.system = System(directory, kind, program, free_ports())
        if kind == "minio":
            settings = {"ENABLE": "on", "ENDPOINT": url, **({"QUEUE_DIR": f"{directory}/queue"} if has_queue else {})}
            variables = [f"MINIO_NOTIFY_WEBHOOK_{name}_BENCH={value}" for name, value in settings.items()]
            self.system.commands = [["env", *variables, *self.system.commands[0]]]
        self.processes = [self.enter_context(server(command, directory)) for command in self.system.commands]
        self.url = url

    def configure(self) -> None:
        system = self.system
        system.create_bucket()
        if system.kind != "minio":
            options = ["--config", "data/config.toml"] if system.kind == "star" else []
            command = [system.program, *options, "webhook", "add", "BENCH", self.url]
            subprocess.run(command, cwd=system.directory, check=True, stdout=subprocess.DEVNULL)
        wait_until_done(lambda: Client(system.port).expect(200, "PUT", "", CONFIGURATION, "notification="))

    def restart(self, *numbers: int) -> None:
        for number in numbers:
            self.processes[number].send_signal(signal.SIGKILL)
        for number in numbers:
            self.processes[number].wait()
            self.processes[number] = self.enter_context(server(self.system.commands[number], self.system.directory))

    def connect(self) -> Attempt:
        client = Client(self.system.port)

        def attempt(key: str, body: bytes | None) -> bool:
            try:
                return client.send("PUT" if body else "DELETE", key, body or b"")[0] < 300
            except (OSError, http.client.HTTPException):
                client.connection.close()
                return False

        return attempt


def latencies_ms(kind: str, program: str, has_queue: bool, count: int) -> Iterator[float]:
    """Yields the time from the start of each PUT to the arrival of its event."""
    arrived = threading.Semaphore(0)
    times = {}

    def record(post: Post) -> int:
        times[post.json["Key"].partition("/")[2]] = post.arrived
        arrived.release()
        return 200

    with Receiver().running() as receiver, Site(kind, program, has_queue, receiver.url) as site:
        receiver.respond = record
        site.configure()
        client = Client(site.system.port)
        for number in range(WARM_UP + count):
            key = f"key-{number}"
            start = time.monotonic()
            client.expect(200, "PUT", key, bytes(1024))
            while key not in times:
                if not arrived.acquire(timeout=60):
                    raise SystemExit(f"{kind} has sent no event for {key}")
            if number >= WARM_UP:
                yield (times[key] - start) * 1000


def trial(kind: str, program: str, has_queue: bool, changes: int, timeout: float) -> Result:
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        receiver = ReceiverProcess(Path(directory), free_ports()[0])
        stack.callback(receiver.kill)
        site = stack.enter_context(Site(kind, program, has_queue, receiver.url))
        site.configure()
        numbers = range(len(site.processes))
        faults: list[Fault] = [*(partial(site.restart, number) for number in numbers), receiver.restart]
        return run_trial(changes, site.connect, [*faults, *faults, partial(site.restart, *numbers)], receiver, timeout)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("systems", nargs="+", metavar="KIND=PROGRAM", help="the kinds are star, three and minio")
    parser.add_argument("--puts", type=int, default=2000, help="the PUTs whose latency is measured")
    parser.add_argument("--changes", type=int, default=100_000, help="the writes and deletes of the trial")
    parser.add_argument("--timeout", type=float, default=60, help="the seconds without an event that end the trial")
    arguments = parser.parse_args()
    print("| system | median ms | 99 % ms | changes | missing | duplicates | keys out of order | other events |")
    print("| --- |" + " ---: |" * 7)
    for kind, _, program in (system.partition("=") for system in arguments.systems):
        if kind not in ("star", "three", "minio") or not program:
            parser.error(f"{kind!r} is not star=PROGRAM, three=PROGRAM or minio=PROGRAM")
        path = str(Path(program).resolve()) if os.sep in program else program
        for has_queue in (False, True) if kind == "minio" else (False,):
            percentiles = quantiles(latencies_ms(kind, path, has_queue, arguments.puts), n=100, method="inclusive")
            counts = " | ".join(map(str, trial(kind, path, has_queue, arguments.changes, arguments.timeout)))
            name = f"{kind} with queue_dir" if has_queue else kind
            print(f"| {name} | {percentiles[49]:.2f} | {percentiles[98]:.2f} | {counts} |", flush=True)


if __name__ == "__main__":
    main()
