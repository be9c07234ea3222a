"""Tests of the asyncio client."""

from __future__ import annotations

import asyncio
import gc
import os
import pickle
import signal
from pathlib import Path

import numpy as np
import pytest
from conftest import Cluster, running
from times import TIMEOUT

import starstore.aio


def test_operations_run_concurrently(cluster: Cluster) -> None:
    async def work() -> None:
        async with await starstore.aio.connect(*cluster.addresses, timeout=TIMEOUT) as store:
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
            assert (await store.capacity())["objects"] > 0
            assert await store.delete("aio/000")
            with pytest.raises(starstore.ConflictError):
                await store.set("aio/001", b"", if_absent=True)

    asyncio.run(work())


def test_watch_yields_changes(cluster: Cluster) -> None:
    async def work() -> None:
        async with await starstore.aio.connect(*cluster.addresses, timeout=TIMEOUT) as store:
            changes = store.watch("aiow/")
            first = asyncio.ensure_future(anext(changes))
            # The watch may begin after any of these writes, and then reports the next one.
            while not first.done():
                await store.set("aiow/k", b"one")
                await asyncio.sleep(0.01)
            assert (await first).key == "aiow/k"
            await changes.aclose()

    asyncio.run(work())


def test_attributes_ranges_and_listings(cluster: Cluster) -> None:
    async def work() -> None:
        store = await starstore.aio.connect(*cluster.addresses, timeout=TIMEOUT, transport="tcp")
        await store.set_many({f"aioa/many/{number:04}": b"" for number in range(1001)})
        await store.put("aioa/text", b"hello", content_type="text/plain", ttl=3600)
        info = await store.stat("aioa/text")
        assert info is not None and info.content_type == "text/plain" and info.expires is not None
        assert await store.read("aioa/text", 1, 3) == b"ell"
        assert [one.key async for one in store.scan("aioa/", "/")] == ["aioa/many/", "aioa/text"]
        assert [one.key async for one in store.scan("aioa/")] == await store.keys("aioa/")
        assert await store.delete_prefix("aioa/") == 1002
        with pytest.raises(KeyError):
            await store.get_array("aioa/text")
        waiting = asyncio.ensure_future(store.get("aioa/late", wait=60))
        await asyncio.sleep(0.05)
        await store.set("aioa/late", b"here")
        assert await waiting == b"here"

    asyncio.run(work())


def test_a_watch_loses_no_event_to_timeouts(cluster: Cluster) -> None:
    async def work() -> None:
        store = await starstore.aio.connect(*cluster.addresses, timeout=TIMEOUT)
        async with store.watch("aiot/") as changes:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(changes), 0.05)
            writes = asyncio.gather(*(store.set(f"aiot/{number}", b"") for number in range(100)))
            keys: set[str | None] = set()
            async with asyncio.timeout(60):
                while len(keys) < 100:
                    step = asyncio.ensure_future(anext(changes))
                    for _ in range(len(keys) % 3 + 4):
                        await asyncio.sleep(0)
                    if not step.cancel():
                        keys.add(step.result().key)
            await writes
        assert keys == {f"aiot/{number}" for number in range(100)}
        assert [event async for event in changes] == []

    asyncio.run(work())


def test_thousands_of_watches_get_their_own_events_and_end_when_dropped(cluster: Cluster) -> None:
    async def work() -> None:
        store = await starstore.aio.connect(*cluster.addresses, timeout=TIMEOUT)
        await store.set("aioi/first", b"")
        threads = len(os.listdir("/proc/self/task"))
        watches = [await store.watch(f"aioi/{number}/").__aenter__() for number in range(2000)]
        tasks = [asyncio.ensure_future(anext(watch)) for watch in watches]
        for number in (7, 15, 1999):
            await store.set(f"aioi/{number}/key", b"")
            assert (await tasks[number]).key == f"aioi/{number}/key"
        assert sum(task.done() for task in tasks) == 3
        assert len(os.listdir("/proc/self/task")) <= threads
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        del watches, tasks, task
        gc.collect()
        await asyncio.sleep(0.01)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(work())


def test_a_slow_watcher_misses_no_event(cluster: Cluster) -> None:
    async def work() -> None:
        store = await starstore.aio.connect(*cluster.addresses, timeout=TIMEOUT)
        async with store.watch("aios/") as slow:
            written = await store.set_many({f"aios/{number}": b"" for number in range(3000)})
            events = [await anext(slow) for _ in written]
        assert {event.key: event.version for event in events} == written

    asyncio.run(work())


def test_a_cancelled_large_write_does_not_replace_a_later_one() -> None:
    async def work(cluster: Cluster) -> None:
        store = await starstore.aio.connect(*cluster.addresses, timeout=TIMEOUT)
        os.kill(cluster.pids[0], signal.SIGSTOP)
        try:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(store.set_array("k", np.zeros(10_000_000)), 0.1)
        finally:
            os.kill(cluster.pids[0], signal.SIGCONT)
        await store.set("k", b"later")
        await asyncio.sleep(1)
        assert await store.get("k") == b"later"

    with running(1) as cluster:
        asyncio.run(work(cluster))


def test_a_client_works_in_later_event_loops_and_after_a_fork(store: starstore.Client) -> None:
    client = starstore.aio.AsyncClient(store)
    assert asyncio.run(client.set("aiof/k", b"1")) < asyncio.run(client.set("aiof/k", b"2"))
    child = os.fork()
    if child == 0:
        try:
            asyncio.run(client.set("aiof/k", b"3"))
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert asyncio.run(client.read("aiof/k")) == b"3"
    assert asyncio.run(pickle.loads(pickle.dumps(client)).read("aiof/k")) == b"3"


@pytest.mark.timed
def test_a_watch_does_not_raise_the_errors_of_a_past_outage(tmp_path: Path) -> None:
    flags = ("--data", str(tmp_path / "data"))
    clusters = [Cluster(1, (), tmp_path, *flags)]

    async def work() -> None:
        store = await starstore.aio.connect(*clusters[0].addresses, timeout=3)
        async with store.watch("outage/") as waiting, store.watch("outage/") as idle:
            clusters[0].stop()
            with pytest.raises(starstore.UnavailableError):
                await anext(waiting)
            clusters.append(Cluster(1, (), tmp_path, *flags, port=clusters[0].port))
            clusters[1].connect()["outage/k"] = b""
            assert [(await anext(changes)).key for changes in (waiting, idle)] == ["outage/k"] * 2

    try:
        asyncio.run(work())
    finally:
        clusters[-1].stop()
