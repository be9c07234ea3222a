"""Tests of cursors, feeds and mirrors, with the blocking client and with asyncio."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Callable, Mapping, MutableMapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC
from pathlib import Path

import pytest
from conftest import Cluster, running
from times import TIMEOUT

import starstore
import starstore.aio


def keys_of(changes: starstore.Watch, count: int) -> list[str]:
    return [event.key or "missed" for event in itertools.islice(changes, count)]


def contents(mirror: Mapping[str, starstore.Object]) -> dict[str, bytes]:
    return {key: bytes(value) for key, value in mirror.items()}


def wait_for(mirror: starstore.Mirror, condition: Callable[[], bool]) -> None:
    while not condition():
        assert mirror.wait(TIMEOUT)


def mirror_threads() -> set[Path]:
    found = set()
    for thread in Path("/proc/self/task").iterdir():
        with suppress(OSError):
            if (thread / "comm").read_text() == "star-mirror\n":
                found.add(thread)
    return found


def test_a_delete_has_its_own_version_and_every_event_a_time(store: starstore.Client) -> None:
    changes = store.watch("timed/")
    version = store.put("timed/k", b"v")
    info = store.stat("timed/k")
    del store["timed/k"]
    put, delete = itertools.islice(changes, 2)
    assert put.version == version < delete.version and delete.deleted
    assert put.time and delete.time and put.time <= delete.time and put.time.tzinfo == UTC
    assert info and info.modified == put.time


def test_another_client_resumes_after_any_event_of_a_batch(cluster: Cluster, store: starstore.Client) -> None:
    cursor = store.cursor("resume/")
    written = store.set_many({f"resume/{number}": b"" for number in range(1500)})
    seen: list[str] = []
    for address, count in zip(itertools.cycle(cluster.addresses), (1, 0, 7, 1200, 292)):
        changes = starstore.connect(address, timeout=TIMEOUT, transport="tcp").watch("resume/", after=cursor)
        seen += keys_of(changes, count)
        changes.close()
        assert list(changes) == []
        cursor = changes.cursor
    assert sorted(seen) == sorted(written)
    store["resume/last"] = b""
    assert keys_of(store.watch("resume/", after=cursor), 1) == ["resume/last"]


def test_a_watch_continues_a_listing(store: starstore.Client) -> None:
    store["listed/old"] = b""
    entries, cursor = store.scan_with_cursor("listed/")
    store["listed/new"] = b""
    assert [entry.key for entry in entries] == ["listed/old"]
    assert "listed/new" in (event.key for event in store.watch("listed/", after=cursor))


def test_threads_that_share_a_watch_get_each_event_once(store: starstore.Client) -> None:
    changes = store.watch("shared/")
    with ThreadPoolExecutor(4) as threads:
        parts = threads.map(keys_of, [changes] * 4, [100] * 4)
        written = store.set_many({f"shared/{number}": b"" for number in range(400)})
        assert sorted(itertools.chain(*parts)) == sorted(written)


def test_a_bad_cursor_says_what_to_do(store: starstore.Client) -> None:
    async def enter(cursor: str) -> None:
        async with starstore.aio.AsyncClient(store).watch("bad/", after=cursor) as changes:
            await anext(changes)

    with starstore.serve(timeout=TIMEOUT) as other:
        foreign = other.cursor("bad/")
    cases = {"": "Pass the text", "17-4": "Pass the text", store.cursor()[:-3]: "Pass the text", foreign: "cluster"}
    for cursor, text in cases.items():
        with pytest.raises(ValueError, match=text):
            next(store.watch("bad/", after=cursor))
        with pytest.raises(ValueError, match=text):
            asyncio.run(enter(cursor))


def test_an_asyncio_cursor_is_after_the_last_returned_event(store: starstore.Client) -> None:
    async def work() -> None:
        client = starstore.aio.AsyncClient(store)
        await client.put("aioc/old", b"")
        entries, cursor = await client.scan_with_cursor("aioc/")
        assert [entry.key for entry in entries] == ["aioc/old"]
        cursor = await client.cursor("aioc/")
        written = await client.set_many({f"aioc/{number}": b"" for number in range(30)})
        seen: list[str | None] = []
        while len(seen) < len(written):
            async with client.watch("aioc/", after=cursor) as changes:
                step = asyncio.ensure_future(anext(changes))
                for _ in range(len(seen) % 5):
                    await asyncio.sleep(0)
                # The cancelled wait may have fetched events, which the cursor must not pass.
                seen.append((await anext(changes) if step.cancel() else step.result()).key)
            cursor = changes.cursor
        assert sorted(map(str, seen)) == sorted(written)

    asyncio.run(work())


def test_asyncio_hands_over_events_in_batches(store: starstore.Client) -> None:
    async def work() -> None:
        cursor = store.cursor("batched/")
        store.set_many({f"batched/{number}": b"" for number in range(2000)})
        waits = 0
        async with starstore.aio.AsyncClient(store).watch("batched/", after=cursor) as changes:
            for _ in range(2000):
                has_waited = asyncio.Event()
                handle = asyncio.get_running_loop().call_soon(has_waited.set)
                await anext(changes)
                handle.cancel()
                waits += has_waited.is_set()
        assert waits < 200

    asyncio.run(work())


def test_closing_an_asyncio_watch_ends_its_waits(store: starstore.Client) -> None:
    async def work() -> None:
        for is_started in (False, True):
            changes = starstore.aio.AsyncClient(store).watch("never/")
            with pytest.raises(RuntimeError, match="async with"):
                _ = changes.cursor
            if is_started:
                await changes.__aenter__()
            waits = asyncio.gather(anext(changes, None), anext(changes, None))
            await asyncio.sleep(0)
            await changes.aclose()
            assert list(await waits) == [None, None]

    asyncio.run(work())


def test_a_feed_repeats_what_was_not_acknowledged(cluster: Cluster, store: starstore.Client) -> None:
    store.create_feed("py-feed", "fed/", max_age=3600, max_bytes=1 << 20)
    written = store.set_many({f"fed/{number}": b"" for number in range(50)})
    (status,) = (one for one in store.feeds() if one["name"] == "py-feed")
    assert (status["prefixes"], status["max_age"], status["max_bytes"]) == (["fed/"], 3600, 1 << 20)
    assert status["consumer"] is None and not status["has_gap"]

    feed = store.feed("py-feed")
    seen = keys_of(feed, 10)
    feed.acknowledge()
    seen += keys_of(feed, 10)
    cursor = feed.cursor
    keys_of(feed, 10)
    feed.acknowledge(cursor)
    with pytest.raises(ValueError, match="Pass the text"):
        feed.acknowledge("nonsense")
    seen += keys_of(cluster.connect().feed("py-feed"), 30)
    assert sorted(seen) == sorted(written)

    assert store.delete_feed("py-feed") and not store.delete_feed("py-feed")
    with pytest.raises(ValueError, match="py-feed"):
        store.feed("py-feed")
    with pytest.raises(ValueError, match="name"):
        store.create_feed("no spaces", "fed/")
    with pytest.raises(ValueError, match="max_age"):
        store.create_feed("py-feed", "fed/", max_age=-1)


def test_a_feed_with_asyncio(store: starstore.Client) -> None:
    async def work() -> None:
        client = starstore.aio.AsyncClient(store)
        await client.create_feed("aio-feed", "aiofed/a", "aiofed/b")
        assert "aio-feed" in [one["name"] for one in await client.feeds()]
        for key in ("aiofed/a", "aiofed/b"):
            await client.put("aiofed/other", b"")
            await client.put(key, b"")
            async with client.feed("aio-feed") as feed:
                assert (await anext(feed)).key == key
                await feed.acknowledge()
        assert await client.delete_feed("aio-feed")

    asyncio.run(work())


def test_a_mirror_follows_writes_and_deletes(store: starstore.Client) -> None:
    store.set_many({"mirrored/a": b"1", "mirrored/b": b"2", "mirrored-not": b""})
    with store.mirror("mirrored/") as mirror:
        assert isinstance(mirror, Mapping) and not isinstance(mirror, MutableMapping)
        assert contents(mirror) == {"mirrored/a": b"1", "mirrored/b": b"2"} and len(mirror) == 2
        assert "mirrored-not" not in mirror and mirror.get("mirrored/c") is None
        items = mirror.items()
        del store["mirrored/a"]
        version = store.put("mirrored/c", b"3")
        wait_for(mirror, lambda: list(mirror) == ["mirrored/b", "mirrored/c"])
        assert mirror["mirrored/c"].version == version and dict(items)["mirrored/a"] == b"1"
        while mirror.wait(0):
            pass
    with pytest.raises(ValueError, match="closed"):
        mirror["mirrored/b"]


def test_a_mirror_stays_current_without_calls(cluster: Cluster) -> None:
    mirror = cluster.connect().mirror("unattended/")
    cluster.connect()["unattended/k"] = b"v"
    while "unattended/k" not in mirror:
        os.sched_yield()
    assert mirror.wait(TIMEOUT)


@pytest.mark.parametrize("closes_client", [False, True])
def test_close_ends_the_wait_of_a_mirror(store: starstore.Client, closes_client: bool) -> None:
    before = mirror_threads()
    mirror = store.mirror("never/")
    assert mirror_threads() - before
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(mirror.wait)
        (store if closes_client else mirror).close()
        with pytest.raises(ValueError, match="closed"):
            waiting.result()
    with pytest.raises(ValueError, match="closed"):
        len(mirror)
    while mirror_threads() - before:
        os.sched_yield()


@pytest.mark.timed
def test_a_mirror_keeps_its_contents_in_an_outage() -> None:
    with running(1) as cluster:
        cluster.connect()["k"] = b"v"
        mirror = cluster.connect(timeout=3).mirror()
    while mirror.error is None:
        mirror.wait(0.1)
    assert isinstance(mirror.error, starstore.UnavailableError) and contents(mirror) == {"k": b"v"}


def test_a_mirror_stays_with_its_process(store: starstore.Client) -> None:
    mirror = store.mirror("forked/")
    child = os.fork()
    if child == 0:
        try:
            with pytest.raises(RuntimeError, match="fork"):
                len(mirror)
            mirror.close()
            del mirror
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    store["forked/k"] = b"v"
    wait_for(mirror, lambda: "forked/k" in mirror)


def test_a_mirror_with_asyncio(store: starstore.Client) -> None:
    async def work() -> None:
        client = starstore.aio.AsyncClient(store)
        await client.put("aiom/a", b"1")
        async with await client.mirror("aiom/") as mirror:
            assert contents(mirror) == {"aiom/a": b"1"}
            await client.delete("aiom/a")
            await client.put("aiom/b", b"2")
            while contents(mirror) != {"aiom/b": b"2"}:
                assert await mirror.wait(TIMEOUT)
            while await mirror.wait(0):
                pass
            # A cancelled wait leaves the change to the next one.
            cancelled = asyncio.ensure_future(mirror.wait())
            await asyncio.sleep(0)
            store["aiom/c"] = b"3"
            while "aiom/c" not in mirror:
                os.sched_yield()
            cancelled.cancel()
            assert await mirror.wait(TIMEOUT)
        with pytest.raises(ValueError, match="closed"):
            await mirror.wait()

    asyncio.run(work())
