"""Tests that a small store takes values of many sizes, although it has fewer pages than size classes."""

from __future__ import annotations

import random

import pytest
import starstore
from deployment import Deployment
from times import TIMEOUT


@pytest.mark.parametrize("sync", ["off", "soon"])
@pytest.mark.parametrize(("mib", "size_max"), [(1, 1000), (1, 16_000), (4, 16_000)])
def test_a_small_store_fills_with_values_of_many_sizes(star: Deployment, mib: int, size_max: int, sync: str) -> None:
    sizes = f'[store]\ncapacity_bytes = "{mib} MiB"\n[limits]\nvalue_bytes_max = "256 KiB"'
    star.configure("a", f'stars = 2\n{sizes}\n[journal]\nsync = "{sync}"')
    draw = random.Random(1)
    # With a journal, values and keys move to disk.
    left = (mib << 20) * (0.55 if sync == "off" else 1.0)
    objects: dict[str, bytes] = {}
    while left > 0:
        size = draw.randrange(1, size_max)
        objects[f"key-{len(objects)}"] = bytes([len(objects) % 256]) * size
        left -= size
    keys = list(objects)
    batch = 64_000 // size_max

    star.start("a")
    star.await_ready("a")
    with starstore.connect(star.addrs["a"], timeout=TIMEOUT) as store:
        for start in range(0, len(keys), batch):
            store.set_many({key: objects[key] for key in keys[start : start + batch]})
    star.kill("a")
    star.start("a")
    star.await_ready("a")
    with starstore.connect(star.addrs["a"], timeout=TIMEOUT) as store:
        assert all(store[key] == value for key, value in objects.items())
        store.set("new", b"value")
