"""Tests of objects above the limit of one request, which the client stores in chunks."""

from __future__ import annotations

import numpy as np
import pytest
from conftest import running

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
        for client in (store, starstore.connect(*cluster.addresses, timeout=60, transport="tcp")):
            assert client["bytes"] == value and client["bytes"].version == version
            assert client.get_many(["bytes"])[0] == value
            assert np.array_equal(client.get_array("array", writable=True), array)
        assert list(store.keys()) == ["array", "bytes"] and store.capacity()["objects"] == 2

        held = store.get_in_place("bytes")
        del store["bytes"]
        assert held == value
