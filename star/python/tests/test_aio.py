"""Tests of the asyncio client."""

from __future__ import annotations

import asyncio

import numpy as np
import pytest
from conftest import Cluster

import starstore.aio


def test_operations_run_concurrently(cluster: Cluster) -> None:
    async def work() -> None:
        async with await starstore.aio.connect(*cluster.addresses, timeout=60) as store:
            assert await store.get("aio/none") is None
            await asyncio.gather(*(store.set(f"aio/{number:03}", str(number).encode()) for number in range(200)))
            found = await asyncio.gather(*(store.get(f"aio/{number:03}") for number in range(200)))
            assert [bytes(one or b"") for one in found] == [str(number).encode() for number in range(200)]
            assert await store.keys("aio/") == [f"aio/{number:03}" for number in range(200)]
            assert (await store.get_many(["aio/000", "aio/none"]))[1] is None
            versions = await store.set_many({"aio/000": b"0"})
            found_again = await store.get("aio/000")
            assert found_again is not None and versions == {"aio/000": found_again.version}
            await store.set_array("aio/array", np.arange(5))
            assert (await store.get_array("aio/array")).sum() == 10
            await store.set_object("aio/object", {"a": 1})
            assert await store.get_object("aio/object") == {"a": 1}
            assert await store.delete("aio/000")
            with pytest.raises(starstore.ConflictError):
                await store.set("aio/001", b"", if_absent=True)

    asyncio.run(work())


def test_watch_yields_changes(cluster: Cluster) -> None:
    async def work() -> None:
        async with await starstore.aio.connect(*cluster.addresses, timeout=60) as store:
            changes = store.watch("aiow/")
            first = asyncio.ensure_future(anext(changes))
            # The watch may begin after any of these writes, and then reports the next one.
            while not first.done():
                await store.set("aiow/k", b"one")
                await asyncio.sleep(0.01)
            assert (await first).key == "aiow/k"
            await changes.aclose()  # type: ignore[attr-defined]

    asyncio.run(work())
