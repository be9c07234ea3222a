"""Clients that record their operations as a history for `star check`. A value appears there as its digest.

As a program, it runs one client until its standard input closes: ROLE NAME SEED SIZE KEY_FILE.
"""

from __future__ import annotations

import hashlib
import json
import random
import select
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import starstore

KIB = 2**10
MIB = 2**20
NOISE = random.Random(0).randbytes(8 * MIB)
SMALL_PREFIX = "item/"
#: Small keys for each unit of a test's size.
SMALL_KEYS = 2000
#: The small keys on which the writers compete.
HOT_KEYS = 4
#: The objects that workers read. With attributes, a value above 4 MiB has chunks.
MODELS = {"model/0": 100 * KIB, "model/1": 300 * KIB, "model/2": MIB, "model/3": 5 * MIB}

#: One line of a history.
Operation = dict[str, Any]


def digest(value: bytes | memoryview) -> str:
    return hashlib.sha256(value).hexdigest()[:24]


def new_value(draw: random.Random, size: int) -> bytes:
    """Returns bytes that no other write has. No part of them is at the same place in the previous value."""
    start = draw.randrange(MIB)
    return draw.randbytes(16) + NOISE[start : start + size - 16]


def small_value(draw: random.Random) -> bytes:
    """Values under 1 KiB stay with their keys, and the others go to the data disks."""
    return new_value(draw, draw.choice([40, 200, 900, 2 * KIB, 20 * KIB]))


def read_of(key: str, call: int, ret: int, value: str | None = None, version: int | None = None) -> Operation:
    read = {"client": 0, "op": "r", "key": key, "call": call, "ret": ret, "ok": True}
    return read if value is None else {**read, "value": value, "version": version}


class RecordedClient:
    """Prints each operation to `output`. Only `UnavailableError` and `ReplacedError` are tolerated."""

    def __init__(self, store: starstore.Client, output: Any, seed: str) -> None:  # noqa: ANN401
        self.store, self.output, self.draw = store, output, random.Random(seed)

    @contextmanager
    def recording(self, op: str, key: str, **fields: object) -> Iterator[Operation]:
        operation = {"client": 0, "op": op, "key": key, **fields, "call": time.monotonic_ns()}
        try:
            yield operation
            operation.update(ok=True, ret=time.monotonic_ns())
        except starstore.ConflictError as conflict:
            operation.update(ok=False, ret=time.monotonic_ns(), version=conflict.version)
        except (starstore.UnavailableError, starstore.ReplacedError) as error:
            operation["error"] = str(error)
        print(json.dumps(operation), file=self.output, flush=True)

    def get(self, key: str, cache: Path | None = None) -> starstore.Object | None:
        """With `cache`, it records as `hit` whether the object came from a file that was there before."""
        found = None
        files = set(cache.rglob("*")) if cache else set()
        with self.recording("r", key) as operation:
            found = self.store.get(key)
            if found is not None:
                operation.update(value=digest(memoryview(found)), version=found.version)
                if cache and found.cached:
                    operation["hit"] = files.issuperset(cache.rglob("*"))
        return found

    def put(self, key: str, value: bytes) -> bool:
        """Writes with an attribute, and returns whether the write was acknowledged."""
        with self.recording("w", key, value=digest(value)) as operation:
            operation["version"] = self.store.put(key, value, content_type="test/noise")
        return "version" in operation

    def put_many(self, values: dict[str, bytes]) -> None:
        call = time.monotonic_ns()
        versions = self.store.set_many(values)
        for key, value in values.items():
            write = {**read_of(key, call, time.monotonic_ns(), digest(value), versions[key]), "op": "w"}
            print(json.dumps(write), file=self.output, flush=True)

    def change_small_key(self, keys: int) -> None:
        """Reads a key, and then perhaps writes, swaps or deletes it."""
        key = f"{SMALL_PREFIX}{self.draw.randrange(self.draw.choice([HOT_KEYS, keys])):07}"
        found, value, choice = self.get(key), small_value(self.draw), self.draw.random()
        if choice < 0.4 or found is None:
            self.put(key, value)
        elif choice < 0.6:
            with self.recording("cas", key, value=digest(value), if_version=found.version) as operation:
                operation["version"] = self.store.set(key, value, if_version=found.version)
        elif choice < 0.7:
            with self.recording("del", key, if_version=found.version) as operation:
                if self.store.delete(key, if_version=found.version):
                    operation["version"] = found.version


def main() -> None:
    role, name, seed, size, key_file = sys.argv[1:]
    # Only the writer `local` reads shared memory. Workers whose names begin alike are on one machine.
    cache = Path(f"cache-{name[0]}").absolute() if role == "worker" else None
    store = starstore.connect(
        key_file=key_file,
        timeout=30,
        transport="auto" if name == "local" else "tcp",
        cache=starstore.Cache(cache, size="32 MiB") if cache else None,
    )
    client = RecordedClient(store, sys.stdout, f"{seed} {name}")
    held: dict[str, tuple[starstore.Object, str]] = {}
    pause_seconds = {"writer": 0.05, "worker": 0.3, "trainer": 2.0}[role]
    while not select.select([sys.stdin], [], [], client.draw.uniform(0, 2 * pause_seconds))[0]:
        model = client.draw.choice(list(MODELS))
        if role == "writer":
            client.change_small_key(SMALL_KEYS * int(size))
        elif role == "trainer":
            client.put(model, new_value(client.draw, MODELS[model]))
        elif (found := client.get(model, cache)) is not None:
            if model in held:
                earlier, its_digest = held[model]
                if earlier.version == found.version:
                    continue
                assert digest(memoryview(earlier)) == its_digest, f"a mapped version of {model} has changed"
            held[model] = found, digest(memoryview(found))


if __name__ == "__main__":
    main()
