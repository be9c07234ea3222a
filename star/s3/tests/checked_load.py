"""A client that writes and reads through a gateway while a test changes the cluster."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

from buckets import Bucket


@contextmanager
def checked_load(bucket: Bucket) -> Iterator[list[float]]:
    """Fails if a request fails, or a read is not the last write. Yields the latencies, in seconds."""
    stop = Event()
    latencies: list[float] = []

    def run() -> None:
        while not stop.wait(0.02):
            # Every eighth object is large enough for a connection or a room of its own.
            key, number = f"key{len(latencies) % 32}", len(latencies)
            body, began = str(number).encode() * (1 if number % 16 else 400_000), time.monotonic()
            bucket.put(key, body)
            written = time.monotonic()
            assert bucket.read(key) == body
            latencies.extend([written - began, time.monotonic() - written])

    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(run)
        try:
            yield latencies
        finally:
            stop.set()
            done.result()
    assert latencies
