#!/usr/bin/env python3
"""Measures writes from Python to a private one-server store in memory.

It compares writes of a 1 GiB array with Plasma and SharedMemory, and shows the cost of idle watches.
It takes three minutes, and needs 5 GiB in /dev/shm and:

    python3.11 -m venv V && V/bin/pip install starstore-*.whl 'pyarrow==11.*' 'numpy<2'
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import time
import warnings
from collections import defaultdict
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path
from statistics import median

import numpy as np
import starstore
import starstore.aio
from pyarrow import plasma

ROUNDS = 9
WATCHES = 1000
#: The servers free a deleted object's chunks after 10 s.
PAUSE_SECONDS = 12


def measure_arrays(store: starstore.Client, plasma_socket: str) -> None:
    """Prints the time of the first write, which needs new memory, and of those after a delete."""
    array = np.random.default_rng(0).integers(0, 256, 1 << 30, dtype=np.uint8)
    plasma_client = plasma.connect(plasma_socket)
    times: dict[str, list[float]] = defaultdict(list)
    for _ in range(1 + ROUNDS):
        began = time.perf_counter()
        store.set_array("array", array)
        times["Star, `set_array`"].append(time.perf_counter() - began)
        assert np.array_equal(store.get_array("array"), array)
        del store["array"]

        began = time.perf_counter()
        name = plasma_client.put(array)
        times["Plasma (pyarrow 11), `put`"].append(time.perf_counter() - began)
        plasma_client.delete([name])

        began = time.perf_counter()
        shared = SharedMemory(create=True, size=array.nbytes)
        np.ndarray(array.shape, array.dtype, shared.buf)[:] = array
        times["`SharedMemory`"].append(time.perf_counter() - began)
        shared.close()
        shared.unlink()
        time.sleep(PAUSE_SECONDS)
    print(f"| 1 GiB | first write | later: median of {ROUNDS} | fastest |\n| --- | ---: | ---: | ---: |")
    for title, (first, *later) in times.items():
        print(f"| {title} | {first:.2f} s | {median(later):.3f} s | {min(later):.3f} s |")


async def measure_watches(address: str) -> None:
    """Prints the median time of a small write, in alternating rounds with and without watches of other keys."""
    times: dict[int, list[float]] = defaultdict(list)
    async with await starstore.aio.connect(address) as store:

        async def wait(number: int) -> None:
            async for _ in store.watch(f"idle/{number}/"):
                pass

        for count in (0, WATCHES) * ROUNDS:
            tasks = [asyncio.create_task(wait(number)) for number in range(count)]
            await asyncio.sleep(1)
            for _ in range(2000):
                began = time.perf_counter()
                await store.set("busy", b"value")
                times[count].append(time.perf_counter() - began)
            assert not any(task.done() for task in tasks)
            for task in tasks:
                task.cancel()
    print("\n| idle watches | median write |\n| ---: | ---: |")
    for count, found in times.items():
        print(f"| {count:,} | {median(found) * 1e6:.0f} µs |")


def main() -> None:
    """Prints both tables."""
    # Plasma emits a deprecation warning on every call.
    warnings.simplefilter("ignore")
    with tempfile.TemporaryDirectory() as directory, starstore.serve() as store:
        command = [str(Path(sys.executable).with_name("plasma_store")), "-m", str(2 << 30), "-s", f"{directory}/plasma"]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as server:
            try:
                measure_arrays(store, f"{directory}/plasma")
            finally:
                server.terminate()
        asyncio.run(measure_watches(store.address))


if __name__ == "__main__":
    main()
