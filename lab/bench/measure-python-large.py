#!/usr/bin/env python3
"""Compares installations of starstore in writes of 1 GiB, and in repeated reads of 2 GiB. They take turns.

Usage: measure-python-large.py PYTHON...; each interpreter must have starstore. It needs 5 GiB in /dev/shm.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import time
from statistics import median
from timeit import Timer

ROUNDS = 7
#: The servers free a deleted object's chunks after 10 s.
PAUSE_SECONDS = 12


def measure() -> dict[str, float]:
    """Returns the times with new private stores."""
    import starstore

    value = bytearray(random.Random(0).randbytes(1 << 20)) * 1024

    def write(store: starstore.Client) -> float:
        began = time.perf_counter()
        store["written"] = value
        seconds = time.perf_counter() - began
        del store["written"]
        return seconds

    times = {}
    # A store of automatic size gives free memory back, so a later write may be a first one again.
    with starstore.serve(settings={"store.capacity_bytes": "2 GiB"}) as store:
        write(store)
        time.sleep(PAUSE_SECONDS)
        times["write of 1 GiB into used memory, s"] = write(store)
    with starstore.serve() as store:
        times["write of 1 GiB into new memory, s"] = write(store)
        store.set_parts("large", [value, value])
        store["plain"] = value[: 16 << 20]
        for title, key in (("`get` of 2 GiB, µs", "large"), ("`get` of 16 MiB, µs", "plain")):
            assert store[key].in_place
            count, seconds = Timer("store.get(key)", globals={"store": store, "key": key}).autorange()
            times[title] = seconds / count * 1e6
    return times


def main(interpreters: list[str]) -> None:
    """Prints the medians, with the lowest and the highest value."""
    samples: dict[str, list[dict[str, float]]] = {python: [] for python in interpreters}
    for _ in range(ROUNDS):
        for python, found in samples.items():
            found.append(json.loads(subprocess.check_output([python, __file__, "--once"])))
    print(f"| | {' | '.join(samples)} |\n| --- |{' ---: |' * len(samples)}")
    for title in samples[interpreters[0]][0]:
        columns = [[sample[title] for sample in found] for found in samples.values()]
        print(
            f"| {title} | {' | '.join(f'{median(one):,.2f} ({min(one):,.2f} to {max(one):,.2f})' for one in columns)} |"
        )


if __name__ == "__main__":
    if sys.argv[1:] == ["--once"]:
        print(json.dumps(measure()))
    else:
        main(sys.argv[1:] or [sys.executable])
