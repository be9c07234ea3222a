"""Writes the objects of the step `load` of measure-backup.py. As a process of its own, it can use another `starstore`.

It loads the objects, and prints an empty line. Then it overwrites random ones from each line of its input to the next,
and prints the times at which those writes were due and their latencies, as JSON.
"""

from __future__ import annotations

import asyncio
import gc
import json
import sys
import time

import starstore
import starstore.aio
from backup_objects import Objects

VALUES_BYTES = 1 << 20


async def write_until_input(client: starstore.Client, objects: Objects, rate: int) -> list[tuple[float, float]]:
    """Runs an open loop: a slow write delays no other, and a latency counts from the time at which it was due."""
    store = starstore.aio.AsyncClient(client)
    values = objects.chooser.randbytes(VALUES_BYTES)
    latencies: list[tuple[float, float]] = []

    async def write(due: float) -> None:
        number = objects.chooser.randrange(len(objects.sizes))
        start = objects.chooser.randrange(VALUES_BYTES)
        await store.set(objects.key(number), values[start : start + objects.sizes[number]])
        latencies.append((due, time.monotonic() - due))

    async with asyncio.TaskGroup() as writes:
        end = writes.create_task(asyncio.to_thread(sys.stdin.readline))
        due = time.monotonic()
        while not end.done():
            writes.create_task(write(due))
            due += 1 / rate
            if due > time.monotonic():
                await asyncio.sleep(due - time.monotonic())
    return latencies


def main() -> None:
    seed, count, mean_bytes, rate = map(int, sys.argv[2:])
    objects = Objects.small(seed, count, mean_bytes)
    with starstore.connect(key_file=sys.argv[1], transport="tcp", timeout=120) as client:
        objects.load(client)
        # A collection that visits the million sizes would look like a slow write.
        gc.freeze()
        print(flush=True)
        while sys.stdin.readline():
            print(json.dumps(asyncio.run(write_until_input(client, objects, rate))), flush=True)


if __name__ == "__main__":
    main()
