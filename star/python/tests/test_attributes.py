"""Tests of attributes, ranges, listings, streams and waiting reads."""

from __future__ import annotations

import pickle
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import numpy as np
import pytest
from conftest import Cluster

import starstore

LARGE = np.random.default_rng(1).bytes(9_000_000)


@pytest.mark.parametrize("size", [0, 5, 9_000_000])
def test_attributes_and_ranges(store: starstore.Client, size: int) -> None:
    value = bytearray(LARGE[:size])
    version = store.set("at/k", value, content_type="a/b", metadata={"größe": "1"}, ttl=3600)
    info = store.stat("at/k")
    assert info is not None and info.modified is not None and info.expires is not None
    assert (info.key, info.version, info.size, info.is_prefix) == ("at/k", version, size, False)
    assert (info.content_type, info.metadata) == ("a/b", {"größe": "1"})
    assert abs(info.modified - datetime.now(UTC)) < timedelta(minutes=10) < info.expires - info.modified
    assert store.read("at/k") == value
    for start, length in [(1, 3), (4_194_300, 10), (size, 1), (2, 0)]:
        assert store.read("at/k", start, length, version=version) == value[start : start + length]
    store["at/k"] = b"new"
    with pytest.raises(starstore.ReplacedError):
        store.read("at/k", version=version)
    with pytest.raises(KeyError):
        store.read("at/none")
    assert store.stat("at/none") is None


@pytest.mark.parametrize("size", [0, 5, 9_000_000])
def test_every_write_has_a_time(store: starstore.Client, size: int) -> None:
    earlier = datetime.now(UTC) - timedelta(minutes=10)
    writes: list[Callable[[str, bytes], object]] = [store.put, store.set, store.__setitem__]
    writes.append(lambda key, value: store.set_many({key: value}))
    for write in writes:
        write("time/k", LARGE[:size])
        info = store.stat("time/k")
        assert info is not None and info.modified is not None and earlier <= info.modified
        assert [entry.modified for entry in store.scan("time/")] == [info.modified]
        earlier = info.modified


def test_an_object_expires(store: starstore.Client) -> None:
    changes = store.watch("ttl/")
    store.set_array("ttl/k", np.arange(3), ttl=0.05)
    assert [(event.key, event.deleted) for event in (changes.next(60), changes.next(60)) if event] == [
        ("ttl/k", False),
        ("ttl/k", True),
    ]
    assert "ttl/k" not in store


def test_wrong_arguments_are_refused(store: starstore.Client) -> None:
    wrong: list[Any] = [{"tll": 1}, {"metadata": {"a": 1}}, {"metadata": "a"}, {"ttl": "1"}]
    for options in wrong:
        with pytest.raises(TypeError):
            store.set("wrong/k", b"", **options)
    with pytest.raises(ValueError, match="ttl"):
        store.set("wrong/k", b"", ttl=-1)
    for addresses in [np.array(["a", 1], dtype=object), np.zeros(2, [("a", "f8"), ("b", "O")])]:
        with pytest.raises(TypeError, match="set_object"):
            store["wrong/k"] = addresses
    assert "wrong/k" not in store
    store["wrong/not"] = np.zeros(2, [("Open", "f8")])


def test_scan_and_delete_prefix(store: starstore.Client) -> None:
    keys = [f"scan/a/{number:04}" for number in range(1001)] + ["scan/b"]
    store.set_many(dict.fromkeys(keys, b"12"))
    assert [(one.key, one.size) for one in store.scan("scan/")] == [(key, 2) for key in keys]
    assert [(one.key, one.is_prefix) for one in store.scan("scan/", "/")] == [("scan/a/", True), ("scan/b", False)]
    with pytest.raises(ValueError, match="all=True"):
        store.delete_prefix("")
    assert store.delete_prefix("scan/a/") == 1001
    assert list(store.keys("scan/")) == ["scan/b"] == [key for key in store if key.startswith("scan/")]


def test_a_writer_changes_the_key_only_when_it_commits(store: starstore.Client) -> None:
    store["wr/k"] = b"old"
    with pytest.raises(ZeroDivisionError), store.writer("wr/k") as writer:
        writer.write(LARGE)
        raise ZeroDivisionError
    store.writer("wr/k").write(LARGE)
    with pytest.raises(starstore.ConflictError), store.writer("wr/k", if_absent=True) as writer:
        writer.write(b"new")
    with store.writer("wr/k") as writer:
        assert writer.write(LARGE) + writer.write(np.ones(2, np.uint8)) == len(LARGE) + 2
        assert store["wr/k"] == b"old"
    assert store["wr/k"] == LARGE + b"\1\1"
    with pytest.raises(ValueError, match="committed"):
        writer.write(b"more")


def test_get_waits_for_a_key(store: starstore.Client) -> None:
    def write() -> None:
        for key in ("late/key/longer", "late/key"):
            time.sleep(0.1)
            store[key] = key.encode()

    assert store.get("late/key", "default", wait=0.05) == "default"
    thread = threading.Thread(target=write)
    thread.start()
    assert store.get("late/key", wait=60) == b"late/key"
    thread.join()


def test_objects_outlive_a_closed_client(cluster: Cluster) -> None:
    store = cluster.connect()
    store["closed/k"] = LARGE
    found = store["closed/k"]
    store.close()
    store.close()
    assert found == LARGE
    with pytest.raises(ValueError, match="closed"):
        store.get("closed/k")


def test_descriptions_and_events_can_be_sent_to_other_processes(store: starstore.Client) -> None:
    changes = store.watch("pickled/")
    store.set("pickled/k", b"value", ttl=600, content_type="text/plain", metadata={"a": "b"})
    for value in (store.stat("pickled/k"), next(changes)):
        assert pickle.loads(pickle.dumps(value)) == value
