"""Tests of objects above the limit of one request, which the client stores in chunks."""

from __future__ import annotations

import numpy as np
import pytest
from conftest import running
from times import TIMEOUT

import starstore


def test_plain_calls_take_any_size() -> None:
    array = np.arange(1_000_003, dtype=np.float32)
    value = array.tobytes()
    with running(1, "limits.value_bytes_max=1MiB") as cluster:
        store = cluster.connect()
        version = store.set("bytes", value, if_absent=True)
        store.set_array("array", array)
        with pytest.raises(starstore.ConflictError):
            store.set("bytes", value[1:], if_absent=True)
        for client in (store, starstore.connect(*cluster.addresses, timeout=TIMEOUT, transport="tcp")):
            assert client["bytes"] == value and client["bytes"].version == version
            assert client.get_many(["bytes"])[0] == value
            assert np.array_equal(client.get_array("array", writable=True), array)
        assert list(store.keys()) == ["array", "bytes"] and store.capacity()["objects"] == 2

        held = store.get_in_place("bytes")
        del store["bytes"]
        assert held == value


def test_pinned_bytes_are_current() -> None:
    with running(1, "limits.value_bytes_max=1MiB") as cluster:
        store = cluster.connect()
        for size in (100_000, 5 << 20) * 5:
            store["k"] = bytes(size)
            held = store.get_in_place("k")
            assert store.capacity()["pinned_bytes"] == 0
            del store["k"]
            assert size <= store.capacity()["pinned_bytes"] < size + 4096
            del held
            assert store.capacity()["pinned_bytes"] == 0


def test_repeated_reads_share_one_mapping_and_see_every_write() -> None:
    def address(key: str) -> int:
        return int(np.frombuffer(store.get_in_place(key), np.uint8).ctypes.data)

    # The store is so small that later versions take the space of earlier ones.
    with running(1, "limits.value_bytes_max=1MiB", "store.capacity_bytes=64MiB") as cluster:
        store = cluster.connect()
        for number in range(20):
            store["a"] = value = bytes([number]) * (5 << 20)
            store["b"] = value
            assert address("a") != address("b") and address("a") == address("a")
            assert store["a"] == value
