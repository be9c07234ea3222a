#!/usr/bin/env python3
"""Upgrades three servers and an S3 gateway by a full stop while clients write, and prints the pause. It needs boto3.

    make measure-upgrade OLD=/usr/bin/star
    lab/bench/measure-upgrade.py OLD_STAR NEW_STAR --objects 1000000

The old program runs with default settings, and is filled with objects of 100 bytes through S3. The script then stops
the gateway, stops all servers at once, and starts the new program. It fails unless it reads every object and every
acknowledged write back. The data is in a temporary directory, which should be on a disk. `TMPDIR` moves it.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from itertools import repeat
from pathlib import Path

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from s3_systems import BUCKET, KEY_ID, READY_WITHIN, SECRET, Client, System, free_ports, server, wait_until_done

PROCESSES, THREADS = 2, 32
WRITE_SECONDS = 3.0
RETRY_SECONDS = 0.02


def filled_key(number: int) -> str:
    """Returns a key that is unrelated to its neighbours', as most real ones are."""
    return f"objects/{number * 0x9E3779B97F4A7C15 % 2**64:016x}"


def value_of(key: str) -> bytes:
    return hashlib.shake_128(key.encode()).digest(100)


def put(client: Client, key: str) -> None:
    client.expect(200, "PUT", key, value_of(key))


def check(client: Client, key: str) -> None:
    status, value = client.send("GET", key)
    if status == 503:
        raise OSError(f"GET {key}: {value[:300]!r}")
    if (status, value) != (200, value_of(key)):
        raise SystemExit(f"{key} is lost or wrong: {status} {value[:300]!r}")


def run_in_threads(request: Callable[[Client, str], None], port: int, keys: list[str]) -> None:
    def run(first: int) -> None:
        client = Client(port)

        def attempt(key: str) -> None:
            try:
                request(client, key)
            except OSError:
                client.connection.close()
                raise

        for key in keys[first::THREADS]:
            wait_until_done(partial(attempt, key))

    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(run, range(THREADS)))


def run_for_all(request: Callable[[Client, str], None], port: int, keys: list[str]) -> None:
    shares = [keys[first::PROCESSES] for first in range(PROCESSES)]
    with ProcessPoolExecutor(PROCESSES) as pool:
        list(pool.map(run_in_threads, repeat(request), repeat(port), shares))


class Writer(threading.Thread):
    """A client that writes new keys, and records each acknowledgement. `attempts` limits the retries of boto3."""

    def __init__(self, name: str, port: int, attempts: int) -> None:
        super().__init__(name=name, daemon=True)
        self.client = boto3.client(
            "s3",
            endpoint_url=f"http://127.0.0.1:{port}",
            aws_access_key_id=KEY_ID,
            aws_secret_access_key=SECRET,
            region_name="us-east-1",
            config=Config(retries={"mode": "standard", "total_max_attempts": attempts}, proxies={}),
        )
        self.stops = threading.Event()
        self.acknowledged: list[tuple[float, str]] = []

    def run(self) -> None:
        while not self.stops.is_set():
            key = f"{self.name}/{len(self.acknowledged)}"
            try:
                self.client.put_object(Bucket=BUCKET, Key=key, Body=value_of(key))
                self.acknowledged.append((time.monotonic(), key))
            except (BotoCoreError, ClientError):
                time.sleep(RETRY_SECONDS)

    def first_write_after(self, moment: float) -> float:
        """Waits for an acknowledgement after this moment, and returns its time."""
        while not self.acknowledged or self.acknowledged[-1][0] <= moment:
            if time.monotonic() > moment + READY_WITHIN:
                raise SystemExit(f"no write was acknowledged for {READY_WITHIN:.0f} s")
            time.sleep(0.1)
        return next(at for at, _ in self.acknowledged if at > moment)

    def longest_pause(self) -> float:
        times = [at for at, _ in self.acknowledged]
        return max(later - earlier for earlier, later in zip(times, times[1:]))


def stop(processes: list[subprocess.Popen[bytes]]) -> float:
    """Stops the processes at once, and returns when the last one has exited."""
    for process in processes:
        process.terminate()
    if any([process.wait() for process in processes]):
        raise SystemExit(f"a process has failed: {processes}")
    return time.monotonic()


@contextlib.contextmanager
def running(system: System) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Starts the servers and, last in the list, the gateway."""
    with contextlib.ExitStack() as stack:
        processes = [stack.enter_context(server(command, system.directory)) for command in system.commands]
        yield processes
        stop(processes[-1:])
        stop(processes)


def wait_until_healthy(system: System) -> float:
    command = [system.program, "status", "--check", "--wait", f"{READY_WITHIN:.0f}s"]
    status = subprocess.run(command, cwd=system.directory, capture_output=True, text=True)
    if status.returncode != 0:
        raise SystemExit(f"the cluster is not healthy: {status.stdout}{status.stderr}")
    return time.monotonic()


def measure(old: System, new: System, objects: int) -> None:
    keys = [filled_key(number) for number in range(objects)]
    # The backoff of boto3 grows to seconds, and would hide when the cluster is back.
    eager, patient = writers = [Writer("eager", old.port, 1), Writer("patient", old.port, 20)]
    with running(old) as processes:
        old.create_bucket()
        began = time.monotonic()
        run_for_all(put, old.port, keys)
        print(f"filled {objects:,} objects in {time.monotonic() - began:.0f} s", flush=True)
        wait_until_healthy(old)
        for writer in writers:
            writer.start()
            writer.first_write_after(time.monotonic())
        time.sleep(WRITE_SECONDS)
        signalled = time.monotonic()
        gateway_stopped = stop(processes[-1:])
        servers_stopped = stop(processes)
    with running(new):
        # A response of the old gateway may be recorded late, but no new process responds this early.
        written = eager.first_write_after(time.monotonic() + 0.05)
        healthy = wait_until_healthy(new)
        patient.first_write_after(written)
        time.sleep(WRITE_SECONDS)
        for writer in writers:
            writer.stops.set()
            writer.join()
        print(f"longest pause between two acknowledged writes: {eager.longest_pause():.2f} s")
        print(f"  stop of the gateway: {gateway_stopped - signalled:.2f} s")
        print(f"  stop of the servers: {servers_stopped - gateway_stopped:.2f} s")
        print(f"  start until the first write: {written - servers_stopped:.2f} s")
        print(f"start until the status is healthy: {healthy - servers_stopped:.2f} s")
        print(f"longest pause with the backoff of boto3: {patient.longest_pause():.2f} s", flush=True)
        acknowledged = [key for writer in writers for _, key in writer.acknowledged]
        run_for_all(check, new.port, acknowledged + keys)
        print(f"read back all {len(acknowledged):,} acknowledged writes and all {objects:,} objects")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", help="the program that the cluster runs first")
    parser.add_argument("new", help="the program that replaces it")
    parser.add_argument("--objects", type=int, default=1_000_000)
    args = parser.parse_args()
    programs = [os.path.abspath(shutil.which(program) or program) for program in (args.old, args.new)]
    ports = free_ports()
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryDirectory(dir="/dev/shm") as stores:
        # A failed run must leave no store in memory.
        os.environ.update(STAR_STORE__DIRECTORY=stores, STAR_LOG__LEVEL="warn")
        old, new = (System(Path(directory), "three", program, ports) for program in programs)
        measure(old, new, args.objects)


if __name__ == "__main__":
    main()
