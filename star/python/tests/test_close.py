"""Tests that `close` ends waits, and that nothing is served after it."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
from conftest import Cluster
from times import TIMEOUT

import starstore.aio


def test_close_ends_the_waits_of_other_threads(cluster: Cluster) -> None:
    store = cluster.connect()
    store["close/k"] = bytes(5000)
    first, second = store.watch("close/never"), store.watch("close/never")
    with ThreadPoolExecutor(3) as threads:
        waits: list[Future[object]] = [
            threads.submit(store.get, "close/never", wait=TIMEOUT),
            threads.submit(first.next, TIMEOUT),
        ]
        events = threads.submit(list, second)
        time.sleep(0.2)
        store.close()
        for wait in waits:
            with pytest.raises(ValueError, match="closed"):
                wait.result()
        assert events.result() == []
    assert store.try_get("close/k") == (False, None)


def test_a_watch_delivers_nothing_after_close_but_a_writer_finishes(cluster: Cluster) -> None:
    store = cluster.connect()
    changes, writer = store.watch("close/queued"), store.writer("close/stream")
    store["close/queued"] = b"v"
    writer.write(b"be")
    store.close()
    with pytest.raises(ValueError, match="closed"):
        changes.next(0)
    writer.write(b"gun")
    writer.commit()
    assert cluster.connect()["close/stream"] == b"begun"


@pytest.mark.parametrize("closes_blocking_client", [False, True])
def test_close_ends_the_waits_of_asyncio(cluster: Cluster, closes_blocking_client: bool) -> None:
    error = ValueError if closes_blocking_client else RuntimeError

    async def work() -> None:
        store = await starstore.aio.connect(*cluster.addresses, timeout=TIMEOUT)
        await store.set("close/aio", b"v")
        async with store.watch("close/never") as idle, store.watch("close/aio") as unread:
            await store.set("close/aio", b"w")
            wait = asyncio.ensure_future(store.get("close/never", wait=TIMEOUT))
            event = asyncio.ensure_future(anext(idle, None))
            await asyncio.sleep(0.2)
            (store.client if closes_blocking_client else store).close()
            with pytest.raises(error, match="closed"):
                await wait
            assert await event is None and await anext(unread, None) is None
        for call in (store.get, store.get_array, store.get_object, store.stat, store.keys):
            with pytest.raises(error, match="closed"):
                await call("close/aio")

    asyncio.run(work())
