"""Tests of the blocking client: reads, writes, lists, watches, errors, threads, signals and pickling."""

from __future__ import annotations

import gc
import pickle
import signal
import threading
from typing import Any

import pytest
from conftest import Cluster, running, wait_until_local

import starstore

LARGE = 4 << 20


def test_a_client_is_like_a_dictionary(store: starstore.Client) -> None:
    assert store.get("d/k") is None and store.get("d/k", "none") == "none" and "d/k" not in store
    first = store.set("d/k", b"one")
    store["d/k"] = bytearray(b"two")
    found = store["d/k"]
    assert (bytes(found), len(found), found.version) == (b"two", 3, first + 1) and found == b"two" and "d/k" in store
    store["d/empty"] = b""
    assert store.get("d/empty") and bytes(store["d/empty"]) == b""
    assert list(store.keys("d/")) == ["d/empty", "d/k"]
    del store["d/k"]
    assert store.delete("d/empty") and not store.delete("d/empty")
    with pytest.raises(KeyError, match="d/k"):
        store["d/k"]
    with pytest.raises(KeyError, match="d/k"):
        del store["d/k"]


def test_conditions(store: starstore.Client) -> None:
    first = store.set("c/k", b"one", if_absent=True)
    with pytest.raises(starstore.ConflictError, match="read it again") as conflict:
        store.set("c/k", b"two", if_absent=True)
    assert (conflict.value.key, conflict.value.version) == ("c/k", first)
    second = store.set("c/k", b"two", if_version=first)
    with pytest.raises(starstore.ConflictError):
        store.delete("c/k", if_version=first)
    assert store.delete("c/k", if_version=second)
    with pytest.raises(starstore.ConflictError, match="no object"):
        store.delete("c/k", if_version=second)
    with pytest.raises(ValueError, match="not both"):
        store.set("c/k", b"", if_version=1, if_absent=True)


def test_later_writes_do_not_change_a_read_object(store: starstore.Client) -> None:
    for size in (100, 5000, LARGE):
        store["s/k"] = b"a" * size
        view = memoryview(store["s/k"])
        for _ in range(20):
            store["s/k"] = b"b" * size
        assert view == b"a" * size and view.readonly
        assert store["s/k"] == b"b" * size


def test_many_keys(store: starstore.Client) -> None:
    for number in range(30):
        store[f"m/{number:04}"] = str(number).encode()
    names = [f"m/{number:04}" for number in range(40)]
    found = store.get_many(names)
    assert [bytes(one) for one in found if one is not None] == [str(number).encode() for number in range(30)]
    assert found[30:] == [None] * 10 and list(store.keys("m/")) == names[:30]


def test_many_writes(store: starstore.Client) -> None:
    sizes = [0, 100, 300_000, 300_000, LARGE, 600_000] + [10] * 3000
    objects = {f"mw/{number:04}": bytes([number % 256]) * size for number, size in enumerate(sizes)}
    versions = store.set_many(objects)
    assert list(versions) == list(objects) == list(store.keys("mw/"))
    for key, value in objects.items():
        found = store[key]
        assert found == value and found.version == versions[key]
    assert store.set_many({}) == {}
    with pytest.raises(TypeError, match="encode"):
        store.set_many({"mw/text": "text"})
    with pytest.raises(starstore.TooLargeError):
        store.set_many({"mw/0000": b"1", "k" * 100_000: b"2"})
    for bad in ("", "k" * 2000):
        with pytest.raises(starstore.StarError, match="key"):
            store.set_many(dict.fromkeys([*objects, bad], b"changed"))
    assert all(store[key].version == version for key, version in versions.items())


def test_pages_of_keys(cluster: Cluster, store: starstore.Client) -> None:
    names = [f"p/{number:04}" for number in range(2100)]
    threads = [
        threading.Thread(target=lambda part: [store.set(name, b"") for name in part], args=(names[i::8],))
        for i in range(8)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert list(store.keys("p/")) == names


def test_a_room_is_written_in_place(store: starstore.Client) -> None:
    with store.create("r/k", LARGE) as room:
        assert room.in_place and len(room) == LARGE
        memoryview(room)[:] = b"r" * LARGE
    assert store["r/k"] == b"r" * LARGE
    room = store.create("r/k", LARGE)
    view = memoryview(room)
    with pytest.raises(BufferError, match="del array"):
        room.seal()
    view.release()
    with pytest.raises(starstore.ConflictError):
        room.seal(if_absent=True)
    with pytest.raises(ValueError, match="create another"):
        room.seal()
    with pytest.raises(BufferError, match="read the object"):
        memoryview(room)
    with pytest.raises(ZeroDivisionError), store.create("r/never", LARGE):
        _ = 1 // 0
    assert "r/never" not in store


def test_errors_include_a_hint(cluster: Cluster, store: starstore.Client) -> None:
    wrong: list[Any] = ["text", {"a": 1}]
    with pytest.raises(TypeError, match=r"text.encode\(\)"):
        store["e/k"] = wrong[0]
    with pytest.raises(TypeError, match="set_object"):
        store["e/k"] = wrong[1]
    with pytest.raises(TypeError):
        store[1]  # type: ignore[index]
    with pytest.raises(ValueError, match="ascontiguousarray"):
        store["e/k"] = memoryview(b"abcd")[::2]
    with pytest.raises(starstore.TooLargeError, match="memory"):
        store.create("e/k", 1 << 60)
    with pytest.raises(starstore.TooLargeError, match="key_bytes_max"):
        store["e" * 2000] = b""
    with pytest.raises(ValueError, match="host:port"):
        starstore.connect("nowhere")
    with pytest.raises(ValueError, match="auto, tcp or shm"):
        starstore.connect(*cluster.addresses, transport="usb")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="seconds"):
        starstore.connect(*cluster.addresses, timeout=-1)


def test_a_full_store_and_a_stopped_cluster() -> None:
    with running(1, "store.capacity_bytes=16 MiB", "limits.value_bytes_max=8 MiB") as cluster:
        store, short_timeout = cluster.connect(), cluster.connect(timeout=5)
        with pytest.raises(starstore.StoreFullError, match="[Dd]elete objects.*capacity") as full:
            for number in range(100):
                store[f"{number}"] = bytes(1 << 20)
        assert str(full.value).lower().count("delete objects") == 1
        held = store["0"]
        store["0"] = b"there is space for what is short"
        cluster.stop()
        with pytest.raises(starstore.UnavailableError, match="running"):
            short_timeout["0"] = b""
        with pytest.raises(ConnectionError, match="Check the address"):
            starstore.connect(*cluster.addresses)
        assert held == bytes(1 << 20), "a pinned object outlives its server"


def test_threads_share_a_client(store: starstore.Client) -> None:
    failures = []

    def work(number: int) -> None:
        for turn in range(100):
            key, value = f"t/{number}", bytes([turn]) * (100 if turn % 2 else 20_000)
            version = store.set(key, value)
            found = store[key]
            if found != value or found.version != version:
                failures.append((number, turn, found))

    threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert failures == []


def test_objects_and_clients_are_pickled(store: starstore.Client) -> None:
    version = store.set("q/k", b"q" * 10_000)
    for protocol in range(2, 6):
        again = pickle.loads(pickle.dumps(store["q/k"], protocol))
        assert again == store["q/k"] and again.version == version and not again.in_place
    other = pickle.loads(pickle.dumps(store))
    assert other["q/k"] == store["q/k"]


def test_dropping_the_last_view_unpins_an_object(store: starstore.Client) -> None:
    def pinned_bytes() -> int:
        gc.collect()
        return store.capacity()["pinned_bytes"]

    before = pinned_bytes()
    store["h/k"] = bytes(LARGE)
    views = [memoryview(store["h/k"])[100:200] for _ in range(500)]
    store["h/k"] = b""
    wait_until_local(store, "h/k")
    assert pinned_bytes() >= before + LARGE
    del views
    assert pinned_bytes() <= before


def test_a_signal_interrupts_a_blocking_call(store: starstore.Client) -> None:
    def interrupt(*_: object) -> None:
        raise InterruptedError

    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        with pytest.raises(InterruptedError):
            signal.setitimer(signal.ITIMER_REAL, 0.05)
            next(store.watch("never written"))
    finally:
        signal.signal(signal.SIGALRM, before)


def test_watch_reports_writes_and_deletes(cluster: Cluster, store: starstore.Client) -> None:
    watch = store.watch("w/")
    assert watch.next(timeout=0) is None
    writer = cluster.connect()
    writer["other"] = b""
    version = writer.set("w/k", b"one")
    del writer["w/k"]
    events = iter(watch)
    first, second = next(events), next(events)
    assert (first.key, first.version, first.size, first.deleted, first.missed) == ("w/k", version, 3, False, False)
    assert (second.key, second.size, second.deleted) == ("w/k", None, True)
