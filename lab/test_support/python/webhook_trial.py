"""Writes and deletes S3 objects while processes are killed, and counts the events that a receiver lacks."""

from __future__ import annotations

import hashlib
import json
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import webhook_receiver

WRITERS = 8
#: Each key is written twice, and then deleted.
CHANGES_PER_KEY = 3
DELETED = "deleted"
#: Makes one attempt of a PUT with this key and body, or without a body of a DELETE. Returns whether it has succeeded.
Attempt = Callable[[str, bytes | None], bool]
#: Kills processes, and starts them again.
Fault = Callable[[], object]


class Result(NamedTuple):
    changes: int
    missing: int
    duplicates: int
    #: The keys whose events have first arrived in another order than their changes.
    disordered: int
    #: The events that name no change of the trial, such as gaps.
    unexpected: int


class ReceiverProcess:
    """A receiver that can be killed. It has recorded each message that it has accepted."""

    def __init__(self, directory: Path, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}/"
        self.file = directory / "events.jsonl"
        self.file.touch()
        self.command = [sys.executable, webhook_receiver.__file__, str(port), str(self.file)]
        self.process = subprocess.Popen(self.command)
        self.offset = 0
        #: The ETags of each key's events, or `DELETED`, in the order of their arrival.
        self.events: dict[str, list[str]] = {}

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def restart(self) -> None:
        self.kill()
        self.process = subprocess.Popen(self.command)

    def read(self) -> bool:
        """Returns whether there are new events."""
        with self.file.open("rb") as file:
            file.seek(self.offset)
            lines, separator, _ = file.read().rpartition(b"\n")
        self.offset += len(lines) + len(separator)
        for line in lines.splitlines():
            with suppress(json.JSONDecodeError):
                message = json.loads(line)
                is_removal = message["EventName"].startswith("s3:ObjectRemoved:")
                etag = DELETED if is_removal else message["Records"][0]["s3"]["object"].get("eTag", "")
                self.events.setdefault(message["Key"].partition("/")[2], []).append(etag)
        return bool(separator)


def bodies(key: str) -> list[bytes | None]:
    return [f"{key} first".encode(), f"{key} second".encode(), None]


def compare(keys: list[str], events: dict[str, list[str]]) -> Result:
    missing = duplicates = disordered = 0
    unexpected = sum(map(len, events.values()))
    for key in keys:
        expected = [hashlib.md5(body).hexdigest() if body else DELETED for body in bodies(key)]
        arrived = [event for event in events.get(key, []) if event in expected]
        first = list(dict.fromkeys(arrived))
        missing += len(expected) - len(first)
        duplicates += len(arrived) - len(first)
        disordered += first != [event for event in expected if event in first]
        unexpected -= len(arrived)
    return Result(len(keys) * CHANGES_PER_KEY, missing, duplicates, disordered, unexpected)


def run_trial(
    changes: int,
    connect: Callable[[], Attempt],
    faults: Sequence[Fault],
    receiver: ReceiverProcess,
    timeout: float,
) -> Result:
    """Injects each fault during its share of the changes. It ends after `timeout` seconds without an event."""
    keys = [f"key-{number}" for number in range(-(-changes // CHANGES_PER_KEY))]
    waiting: queue.SimpleQueue[str | None] = queue.SimpleQueue()
    finished = threading.Semaphore(0)
    has_failed = threading.Event()

    def write() -> None:
        attempt = connect()
        while key := waiting.get():
            for body in bodies(key):
                while not has_failed.is_set() and not attempt(key, body):
                    time.sleep(0.05)
            finished.release()

    def wait_for(count: int) -> None:
        for _ in range(count):
            if not finished.acquire(timeout=timeout):
                raise TimeoutError(f"no write has succeeded for {timeout} s")

    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write) for _ in range(WRITERS)]
        try:
            for number, fault in enumerate(faults):
                share = keys[number :: len(faults)]
                for key in share:
                    waiting.put(key)
                wait_for(len(share) // 3)
                fault()
                wait_for(len(share) - len(share) // 3)
        finally:
            has_failed.set()
            for _ in writers:
                waiting.put(None)
    for writer in writers:
        writer.result()
    last_arrival = time.monotonic()
    while (result := compare(keys, receiver.events)).missing and time.monotonic() - last_arrival < timeout:
        time.sleep(0.2)
        if receiver.read():
            last_arrival = time.monotonic()
    return result
