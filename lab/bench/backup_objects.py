"""Generates the objects of measure-backup.py from a seed, writes them with Star's own client, and compares them."""

from __future__ import annotations

import itertools
import math
import random
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np
import starstore
from backup_systems import MIB

# Star's own client writes the objects of this bucket.
NATIVE = "data"
TEXT_SHARE = 0.2
LARGE_BYTES_SHARE = 0.8
LARGE_BYTES_MIN, LARGE_BYTES_MAX = MIB // 4, 32 * MIB
BATCH_OBJECTS, BATCH_BYTES = 4000, 8 * MIB
BATCHES_IN_FLIGHT = 2
# Words of eight bytes. Text of them compresses to about a fifth.
WORDS = np.array([bytes(random.Random(n).choices(b"etaoinshrdlucmfw", k=7)) + b" " for n in range(1024)], dtype="S8")

Batch = dict[str, bytes]


def generate(size: int, *label: object) -> bytes:
    """Returns bytes that depend only on the label. No others repeat them, so deduplication gains nothing."""
    chooser = random.Random(repr(label))
    bits = np.random.SFC64(chooser.getrandbits(128))
    if chooser.random() < TEXT_SHARE:
        words = WORDS[bits.random_raw(size // 32 + 1).view(np.uint16) % len(WORDS)]
    else:
        words = bits.random_raw(size // 8 + 1)
    return bytes(words.view(np.uint8)[:size].data)


def large_sizes(chooser: random.Random, total: int) -> list[int]:
    """Returns sizes with this sum, whose logarithms are uniform."""
    sizes = []
    while total > 0:
        size = int(math.exp(chooser.uniform(math.log(LARGE_BYTES_MIN), math.log(LARGE_BYTES_MAX))))
        sizes.append(min(size, total))
        total -= sizes[-1]
    return sizes


def choose_share(chooser: random.Random, sizes: dict[int, int], share: float) -> list[int]:
    """Returns random numbers of objects that have at most this share of the bytes."""
    left = share * sum(sizes.values())
    chosen = []
    for number in chooser.sample(list(sizes), len(sizes)):
        if sizes[number] <= left:
            chosen.append(number)
            left -= sizes[number]
    return chosen


class Objects:
    """The objects under one prefix. Their keys are hashes, so a backup reads them in another order than they came."""

    def __init__(self, seed: int, prefix: str, count: int, total: int, large_share: float = LARGE_BYTES_SHARE) -> None:
        self.seed = seed
        self.prefix = prefix
        self.chooser = random.Random(seed)
        large = large_sizes(self.chooser, int(total * large_share))
        self.small_count = max(count - len(large), 1)
        weights = np.random.default_rng(seed).exponential(size=self.small_count)
        self.sizes: list[int] = (weights * ((total - sum(large)) / weights.sum())).round().astype(int).tolist() + large
        self.replaced: set[int] = set()
        # These of the replaced objects were deleted, and their new values have new keys.
        self.moved: set[int] = set()
        self.written: Batch = {}

    @classmethod
    def small(cls, seed: int, count: int, mean_bytes: int) -> Objects:
        return cls(seed, f"{NATIVE}/", count, count * mean_bytes, large_share=0)

    def key(self, number: int) -> str:
        return f"{self.prefix}{number * 0x9E3779B97F4A7C15 % 2**64:016x}{'-new' * (number in self.moved)}"

    def total_bytes(self) -> int:
        return sum(self.sizes) + sum(map(len, self.written.values()))

    def new_value(self, number: int) -> bytes:
        return generate(self.sizes[number], self.seed, "replaced", number)

    def batches(self) -> Iterator[Batch]:
        """Yields all objects as they should be now."""
        first = 0
        while first < len(self.sizes):
            ends = [0]
            for size in self.sizes[first : first + BATCH_OBJECTS]:
                ends.append(ends[-1] + size)
                if ends[-1] >= BATCH_BYTES:
                    break
            block = generate(ends[-1], self.seed, first)
            yield {
                self.key(number): self.new_value(number) if number in self.replaced else block[start:end]
                for number, start, end in zip(itertools.count(first), ends, ends[1:])
            }
            first += len(ends) - 1
        if self.written:
            yield self.written

    def load(self, client: starstore.Client) -> None:
        in_flight: deque[Future[dict[str, int]]] = deque()
        with ThreadPoolExecutor(BATCHES_IN_FLIGHT) as pool:
            for batch in self.batches():
                if len(in_flight) == BATCHES_IN_FLIGHT:
                    in_flight.popleft().result()
                in_flight.append(pool.submit(client.set_many, batch))
            for write in in_flight:
                write.result()

    def write_one(self, client: starstore.Client, turn: int) -> None:
        """Writes one of a few further keys, which lie between the others."""
        key = self.key(len(self.sizes) + turn % max(len(self.sizes) // 1000, 1))
        self.written[key] = generate(500, self.seed, "written", turn)
        client.set(key, self.written[key], content_type="application/x-turn", metadata={"turn": str(turn)})

    def change(self, client: starstore.Client, share: float) -> tuple[int, int]:
        """Changes a random share of the objects and of the bytes. Returns how many of both."""
        small = self.chooser.sample(range(self.small_count), round(self.small_count * share))
        large = choose_share(self.chooser, dict(enumerate(self.sizes[self.small_count :], self.small_count)), share)
        self.replaced = {*small, *large}
        moved = small[: min(len(small) // 10, 1000)]
        for number in moved:
            client.delete(self.key(number))
        self.moved = set(moved)
        client.set_many({self.key(number): self.new_value(number) for number in self.replaced})
        return len(self.replaced), sum(self.sizes[number] for number in self.replaced)

    def describe(self, client: starstore.Client) -> dict[str, int]:
        """Returns a hash of each listed object's attributes."""
        return {
            info.key: hash((info.size, info.modified, info.expires, info.content_type, *sorted(info.metadata.items())))
            for info in client.scan(self.prefix)
        }

    def differences(self, client: starstore.Client, described: dict[str, int]) -> Iterator[str]:
        """Compares a cluster with the generated values, and with the description of another one."""
        found = self.describe(client)
        for key in found.keys() | described.keys():
            if found.get(key) != described.get(key):
                yield f"{key} is missing, added, or has other attributes"
        for batch in self.batches():
            for (key, value), stored in zip(batch.items(), client.get_many(list(batch))):
                found.pop(key, None)
                if stored is None or bytes(stored) != value:
                    yield f"{key} lacks its value"
        yield from (f"{key} should not exist" for key in found)
