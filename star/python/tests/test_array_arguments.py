"""Tests every combination of a stored kind and the arguments of `get_array`. Each gives the right data or an error."""

from __future__ import annotations

import asyncio
import io
import itertools
import math
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import starstore
import starstore.aio
from starstore import arrow, tensors

NUMBERS = np.arange(1200, dtype=np.float32).reshape(300, 4)
DTYPES = [None, "float32", np.dtype("<f4"), ">f4", "int32", "float64", "uint8", "O"]
SHAPES = [None, (1200,), (-1, 6), (2, 3, 200), (300, 4), (7, -1), (1201,), ()]
ARGUMENTS = [
    {"dtype": dtype, "shape": shape, "writable": writable}
    for dtype, shape, writable in itertools.product(DTYPES, SHAPES, [False, True])
]


def saved(save: Callable[[Any, Any], object], value: object) -> bytes:
    file = io.BytesIO()
    save(file, value)
    return file.getvalue()


def fits(shape: tuple[int, ...] | None, count: int) -> bool:
    return shape is None or (count % -math.prod(shape) == 0 if -1 in shape else math.prod(shape) == count)


def check(store: starstore.Client, key: str, arguments: dict[str, Any], wanted: np.ndarray | None) -> None:
    """`wanted` is the result before reshaping, or `None` if the read must be refused."""
    if wanted is None or not fits(arguments["shape"], wanted.size):
        with pytest.raises(starstore.FormatError):
            store.get_array(key, **arguments)
        return
    found = store.get_array(key, **arguments)
    wanted = np.asarray(wanted) if arguments["shape"] is None else np.asarray(wanted).reshape(arguments["shape"])
    assert (found.dtype, found.shape, found.tobytes()) == (wanted.dtype, wanted.shape, wanted.tobytes()), arguments
    assert found.flags.writeable == arguments["writable"], arguments


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")
@pytest.mark.parametrize(
    "array",
    [NUMBERS, NUMBERS.T, NUMBERS.astype(">f4"), NUMBERS.astype("u1"), NUMBERS.view(np.matrix), np.array(1, "f4")],
    ids=["C", "Fortran", "big-endian", "bytes", "matrix", "scalar"],
)
def test_an_npy_file_has_only_its_own_dtype(store: starstore.Client, array: np.ndarray) -> None:
    store.set_array("arguments/ours", array)
    store["arguments/numpy"] = saved(np.save, array)
    for key, arguments in itertools.product(["arguments/ours", "arguments/numpy"], ARGUMENTS):
        matches = arguments["dtype"] is None or np.dtype(arguments["dtype"]) == array.dtype
        check(store, key, arguments, array if matches else None)


@pytest.mark.parametrize(
    "raw",
    [NUMBERS.tobytes(), np.array([-1, 16, 4, 0, 4, 1, -1, 0], "i4").tobytes(), np.array([2, 32123, 5, 6]).tobytes()],
    ids=["numbers", "almost Arrow", "almost safetensors"],
)
def test_raw_data_needs_a_dtype(store: starstore.Client, raw: bytes) -> None:
    store["arguments/raw"] = raw
    for arguments in ARGUMENTS:
        wanted = None if arguments["dtype"] in (None, "O") else np.frombuffer(raw, arguments["dtype"])
        check(store, "arguments/raw", arguments, wanted)


def test_other_formats_are_refused_with_their_reader(store: starstore.Client) -> None:
    pa = pytest.importorskip("pyarrow")
    store.set_object("arguments/get_object", NUMBERS)
    tensors.set(store, "arguments/get_numpy", {"a": NUMBERS})
    arrow.set_table(store, "arguments/get_table", pa.table({"a": NUMBERS[:, 0]}))
    words = pa.chunked_array([pa.array([word]).dictionary_encode() for word in "ab"])
    arrow.set_table(store, "arguments/stream/get_table", pa.table({"a": words}))
    assert store.read("arguments/stream/get_table", 0, 4) == b"\xff" * 4
    for name, arguments in itertools.product(["get_object", "get_numpy", "get_table", "stream/get_table"], ARGUMENTS):
        with pytest.raises(starstore.FormatError, match=f"read it with .*{name.split('/')[-1]}"):
            store.get_array(f"arguments/{name}", **arguments)

    store["arguments/npz"] = archive = saved(np.savez, NUMBERS)
    assert store.get_array("arguments/npz", dtype="u1").tobytes() == archive
    with pytest.raises(starstore.FormatError, match="ZIP"):
        store.get_array("arguments/npz", dtype="u2")


def test_asyncio_takes_the_same_arguments(store: starstore.Client) -> None:
    store.set_array("arguments/aio", NUMBERS)
    found = asyncio.run(starstore.aio.AsyncClient(store).get_array("arguments/aio", dtype="f4", shape=(-1,)))
    assert found.tolist() == list(range(1200))
