#!/usr/bin/env python3
"""Measures reads of one object from Python: Star, Plasma, Redis and SharedMemory, in interleaved rounds.

Usage: measure-python.py [ADDRESS]. ADDRESS is a Star server, by default 127.0.0.1:7000. Needs redis-server and:

    python3.11 -m venv V && V/bin/pip install starstore-*.whl 'pyarrow==11.*' 'numpy<2' redis
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
import warnings
from multiprocessing.shared_memory import SharedMemory
from timeit import Timer

ROUNDS = 31
#: The target duration of one statement's share of a round.
ROUND_SECONDS = 0.02
SIZES = {"100 B": 100, "16 MiB": 16 << 20}


def wait_for(path: str) -> None:
    """Waits for the socket of a server."""
    for _ in range(500):
        if os.path.exists(path):
            return
        time.sleep(0.02)
    sys.exit(f"nothing listens at {path}")


def prepare_statements(address: str, directory: str, size: int) -> tuple[dict[str, str], dict[str, object]]:
    """Returns the statements to measure by name, and the globals that they use."""
    import numpy as np
    import redis
    import starstore
    from pyarrow import plasma

    value = os.urandom(size)
    store = starstore.connect(address)
    store["measured"] = value
    store.set_array("measured/array", np.frombuffer(value, np.uint8))
    plasma_client = plasma.connect(f"{directory}/plasma")
    name = plasma.ObjectID.from_random()
    memoryview(plasma_client.create(name, size)).cast("B")[:] = value
    plasma_client.seal(name)
    redis_client = redis.Redis(unix_socket_path=f"{directory}/redis")
    redis_client.set("measured", value)
    shared = SharedMemory(create=True, size=size)
    names = {
        "store": store,
        "plasma_client": plasma_client,
        "names": [name],
        "redis_client": redis_client,
        "SharedMemory": SharedMemory,
        "shared": shared,
    }
    return {
        "**Star**, `get`": "store.get('measured')",
        "Star, `get_array`": "store.get_array('measured/array')",
        "Star, `get_array`, writable": "store.get_array('measured/array', writable=True)",
        "Star, `bytes(store[key])`: a copy": "bytes(store['measured'])",
        "Plasma (pyarrow 11), `get_buffers`": "plasma_client.get_buffers(names)",
        "redis-py, Unix socket": "redis_client.get('measured')",
        "`SharedMemory(name)` and `close`": "SharedMemory(shared.name).close()",
    }, names


def measure(address: str, directory: str, size: int) -> dict[str, tuple[float, float]]:
    """Returns the median and minimum time of each statement in microseconds."""
    statements, names = prepare_statements(address, directory, size)
    timers = {name: Timer(statement, globals=names) for name, statement in statements.items()}
    counts = {name: max(1, int(ROUND_SECONDS / (timer.timeit(3) / 3))) for name, timer in timers.items()}
    times: dict[str, list[float]] = {name: [] for name in timers}
    for _ in range(ROUNDS):
        for name, timer in timers.items():
            times[name].append(timer.timeit(counts[name]) / counts[name] * 1e6)
    shared = names["shared"]
    assert isinstance(shared, SharedMemory)
    shared.unlink()
    return {name: (sorted(found)[ROUNDS // 2], min(found)) for name, found in times.items()}


def main() -> None:
    """Prints a table."""
    # Plasma emits a deprecation warning on every call.
    warnings.simplefilter("ignore")
    address = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7000"
    plasma_store = os.path.join(os.path.dirname(sys.executable), "plasma_store")
    with tempfile.TemporaryDirectory() as directory:
        plasma = [plasma_store, "-m", str(256 << 20), "-s", f"{directory}/plasma"]
        servers = [
            subprocess.Popen(plasma, stderr=subprocess.DEVNULL),
            subprocess.Popen(
                ["redis-server", "--port", "0", "--unixsocket", f"{directory}/redis", "--save", ""],
                stdout=subprocess.DEVNULL,
                cwd=directory,
            ),
        ]
        try:
            wait_for(f"{directory}/plasma")
            wait_for(f"{directory}/redis")
            found = {title: measure(address, directory, size) for title, size in SIZES.items()}
        finally:
            for server in servers:
                server.terminate()
                server.wait()
    print(f"| µs, median of {ROUNDS} rounds (minimum) | {' | '.join(SIZES)} |")
    print(f"| --- | {' | '.join('---:' for _ in SIZES)} |")
    for name in found["100 B"]:
        cells = (f"{found[title][name][0]:,.2f} ({found[title][name][1]:,.2f})" for title in SIZES)
        print(f"| {name} | {' | '.join(cells)} |")
    print(f"\nload of the machine: {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
