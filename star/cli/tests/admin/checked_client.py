"""A client that checks every answer against a model. A value follows from its key's number and generation."""

from __future__ import annotations

import asyncio
import random
import struct
from array import array
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import compress, count, islice
from typing import TypeVar

import starstore
from starstore.aio import AsyncClient

T = TypeVar("T")

KIB = 2**10
MIB = 2**20
NOISE = random.Random(0).randbytes(6 * MIB)
#: The keys with one prefix, of one page of a listing, and of one request.
GROUP_KEYS = 1000
#: The client sends this much in one request.
REQUEST_BYTES = 512 * KIB
#: The number of different lengths.
LENGTHS = 10_000
#: The generation of a key without an object.
ABSENT = 0


def prefix_of(group: int) -> str:
    return f"archive/{group:06}/"


def key_of(number: int) -> str:
    """Keys are in the order of their numbers."""
    return f"archive/{number // GROUP_KEYS:06}/document-{number:09}"


def draw_lengths(mean_bytes: int) -> list[int]:
    """Most values fit into the index, and 29 % have 1 to 8 KiB. One has chunks, and long ones make up the mean."""
    draw = random.Random(1)
    lengths = [draw.randrange(100, 900) for _ in range(LENGTHS * 71 // 100)]
    lengths += [draw.randrange(KIB, 8 * KIB) for _ in range(LENGTHS - len(lengths))]
    lengths[0] = 5 * MIB
    for place in count(1):
        if sum(lengths) >= mean_bytes * LENGTHS:
            break
        lengths[place] = draw.randrange(64 * KIB, 448 * KIB)
    draw.shuffle(lengths)
    return lengths


async def in_parallel(step: Callable[[T], Awaitable[object]], items: Iterable[T], workers: int) -> None:
    remaining = iter(items)

    async def work() -> None:
        for item in remaining:
            await step(item)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(workers):
            tasks.create_task(work())


class CheckedClient:
    """The numbers below `keys` have values of all lengths. The `fillers` after them have 1 MiB each.

    A key may change at most once during a read of it.
    """

    def __init__(self, store: AsyncClient, keys: int, value_bytes: int, fillers: int) -> None:
        self.store = store
        self.keys = keys
        self.lengths = draw_lengths(-(-value_bytes // keys))
        self.groups = -(-(keys + fillers) // GROUP_KEYS)
        self.generations = array("H", [ABSENT]) * (self.groups * GROUP_KEYS)
        #: The lowest version that each key's object may have.
        self.versions = array("Q", [0]) * len(self.generations)
        #: The generations of the writes and deletes in flight.
        self.in_flight: dict[int, int] = {}
        #: What writes use from now on.
        self.generation = 1
        self.live_keys = 0
        self.live_bytes = 0
        self.answers = 0
        #: Counts the kills and the starts, so it is odd while the server is down.
        self.interruptions = 0
        #: The server's reason for the last write that it refused for lack of space.
        self.last_refusal = ""

    def length_of(self, number: int, generation: int) -> int:
        if generation == ABSENT:
            return 0
        return self.lengths[(number + 7919 * generation) % LENGTHS] if number < self.keys else MIB

    def value_of(self, number: int, generation: int) -> bytes | None:
        if generation == ABSENT:
            return None
        start = (number * 4099 + generation * 523) % MIB
        return struct.pack("<QQ", number, generation) + NOISE[start : start + self.length_of(number, generation) - 16]

    def live(self, start: int = 0) -> Iterator[int]:
        return compress(count(start), memoryview(self.generations)[start:])

    def requests(self, numbers: Iterable[int], generation: int | None = None) -> Iterator[list[int]]:
        """Groups keys into requests, by the lengths of a new generation or of their present values."""
        batch: list[int] = []
        batch_bytes = 0
        for number in numbers:
            length = self.length_of(number, generation or self.generations[number])
            if length >= 64 * KIB:
                yield [number]
                continue
            if len(batch) == GROUP_KEYS or batch_bytes + length > REQUEST_BYTES:
                yield batch
                batch = []
                batch_bytes = 0
            batch.append(number)
            batch_bytes += length
        if batch:
            yield batch

    def record(self, number: int, generation: int) -> None:
        before = self.generations[number]
        self.live_keys += bool(generation) - bool(before)
        self.live_bytes += self.length_of(number, generation) - self.length_of(number, before)
        self.generations[number] = generation
        self.in_flight.pop(number, None)
        self.answers += 1

    def allowed(self, number: int) -> tuple[int, int]:
        generation = self.generations[number]
        return generation, self.in_flight.get(number, generation)

    async def read(self, numbers: Sequence[int]) -> list[int]:
        """Checks the values, and returns their generations."""
        before = [(self.generations[number], self.versions[number]) for number in numbers]
        keys = [key_of(number) for number in numbers]
        objects = await self.store.get_many(keys) if len(keys) > 1 else [await self.store.get(keys[0])]
        generations = []
        for number, (earlier, version), found in zip(numbers, before, objects, strict=True):
            value = None if found is None else bytes(found)
            generation = ABSENT if value is None else int.from_bytes(value[8:16], "little")
            allowed = (earlier, *self.allowed(number))
            assert generation in allowed, f"{key_of(number)} has generation {generation}, not one of {allowed}"
            assert value == self.value_of(number, generation), f"{key_of(number)} has wrong bytes"
            assert found is None or found.version >= version, f"{key_of(number)} has a version below {version}"
            generations.append(generation)
        self.answers += len(numbers)
        return generations

    async def settle(self, numbers: Sequence[int]) -> None:
        """Finds out which writes of a failed request have taken effect."""
        for number, generation in zip(numbers, await self.read(numbers)):
            self.record(number, generation)

    async def write(self, numbers: Sequence[int]) -> bool:
        """Returns false if the server has refused some for lack of space."""
        generation = self.generation
        self.in_flight.update(dict.fromkeys(numbers, generation))
        values = {key_of(number): self.value_of(number, generation) or b"" for number in numbers}
        interruptions = self.interruptions
        try:
            versions = await self.store.set_many(values)
        except starstore.StoreFullError as error:
            await self.settle(numbers)
            self.last_refusal = str(error)
            return False
        except starstore.UnavailableError as error:
            assert self.was_interrupted(interruptions), f"a write has failed without a kill: {error}"
            await self.settle(numbers)
            return True
        for number, version in zip(numbers, versions.values(), strict=True):
            assert version > self.versions[number], f"the version of {key_of(number)} has not risen"
            self.versions[number] = version
            self.record(number, generation)
        return True

    async def delete(self, number: int) -> None:
        self.in_flight[number] = ABSENT
        interruptions = self.interruptions
        try:
            existed = await self.store.delete(key_of(number))
        except starstore.UnavailableError as error:
            assert self.was_interrupted(interruptions), f"a delete has failed without a kill: {error}"
            return await self.settle([number])
        assert existed == bool(self.generations[number]), f"the delete of {key_of(number)} has returned {existed}"
        return self.record(number, ABSENT)

    def was_interrupted(self, since: int) -> bool:
        return self.interruptions > since or since % 2 == 1

    async def delete_group(self, group: int) -> None:
        numbers = [number for number in self.numbers_of(group) if self.generations[number]]
        self.in_flight.update(dict.fromkeys(numbers, ABSENT))
        assert await self.store.delete_prefix(prefix_of(group)) == len(numbers)
        for number in numbers:
            self.record(number, ABSENT)

    def numbers_of(self, group: int) -> range:
        return range(group * GROUP_KEYS, (group + 1) * GROUP_KEYS)

    async def list_group(self, group: int) -> None:
        before = [self.generations[number] for number in self.numbers_of(group)]
        keys = await self.store.keys(prefix_of(group))
        numbers = {int(key[-9:]) for key in keys}
        assert keys == [key_of(number) for number in self.numbers_of(group) if number in numbers]
        for number, earlier in zip(self.numbers_of(group), before):
            is_listed = number in numbers
            if is_listed != bool(earlier):
                assert is_listed in map(bool, self.allowed(number)), f"{key_of(number)} is listed: {is_listed}"
        self.answers += len(keys)

    async def list_page(self, after: int) -> None:
        """Checks one page of all keys. No write may be in flight."""
        keys, _ = await asyncio.to_thread(self.store.client.page, "", key_of(after))
        assert keys == [key_of(number) for number in islice(self.live(after + 1), GROUP_KEYS)]
        self.answers += len(keys)
