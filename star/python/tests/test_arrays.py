"""Tests of storing numpy arrays and pickled Python values."""

from __future__ import annotations

import io

import numpy as np
import pytest

import starstore


@pytest.mark.parametrize(
    "array",
    [
        np.arange(1_000_000, dtype=np.float32).reshape(1000, 1000),
        np.asfortranarray(np.arange(6000).reshape(20, 300)),
        np.arange(10_000).reshape(100, 100)[::2, ::3],
        np.array(3.5),
        np.empty((0, 7), dtype=np.int8),
        np.array(["a", "bcd"]),
        np.array([(1, 2.5)], dtype=[("a", "i4"), ("b", "f8")]),
        np.zeros(3, dtype=[(f"field {number}", "i4") for number in range(20)]),
        np.array(["2026-12-22"], dtype="datetime64[D]"),
    ],
    ids=lambda array: f"{array.dtype}{array.shape}",
)
def test_arrays_round_trip(store: starstore.Client, array: np.ndarray) -> None:
    store.set_array("a/k", array)
    for writable in (False, True):
        found = store.get_array("a/k", writable=writable)
        assert found.dtype == array.dtype and found.shape == array.shape and (found == array).all()
        assert found.flags.writeable == writable or not array.size
    assert (np.load(io.BytesIO(bytes(store["a/k"]))) == array).all(), "it is a file that numpy reads"


def test_a_writable_array_is_copy_on_write(store: starstore.Client) -> None:
    for size in (100, 1_000_000):
        store.set_array("w/k", np.zeros(size))
        first, second = store.get_array("w/k", writable=True), store.get_array("w/k", writable=True)
        first += 1
        second[-1] = 5
        assert first.sum() == size and second.sum() == 5 and store.get_array("w/k").sum() == 0
        with pytest.raises(ValueError, match="read-only"):
            store.get_array("w/k")[0] = 1


def test_raw_data_without_a_header(store: starstore.Client) -> None:
    store["n/k"] = np.arange(6, dtype=np.int16)
    assert store.get_array("n/k", dtype=np.int16, shape=(2, 3)).tolist() == [[0, 1, 2], [3, 4, 5]]
    with pytest.raises(starstore.FormatError, match="give dtype"):
        store.get_array("n/k")
    with pytest.raises(TypeError, match="set_object"):
        store.set_array("n/k", np.array([{}, []], dtype=object))


def test_python_objects_share_their_arrays(store: starstore.Client) -> None:
    value = {"name": "x", "large": np.arange(500_000), "small": np.arange(3), "empty": np.zeros(0), "none": None}
    store.set_object("py/k", value)
    found = store.get_object("py/k")
    assert found["name"] == "x" and found["none"] is None
    assert all((found[name] == value[name]).all() for name in ("large", "small", "empty"))
    assert not found["large"].flags.owndata and not found["large"].flags.writeable
    own = store.get_object("py/k", writable=True)
    own["large"][0] = 9
    assert store.get_object("py/k")["large"][0] == 0
    with pytest.raises(starstore.FormatError, match="get_array"):
        store["py/raw"] = b"raw"
        store.get_object("py/raw")
    with pytest.raises(starstore.ConflictError):
        store.set_object("py/k", 1, if_absent=True)


def test_a_data_frame_is_shared(store: starstore.Client) -> None:
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"a": np.arange(100_000), "b": np.random.default_rng(1).random(100_000)})
    store.set_object("df/k", frame)
    found = store.get_object("df/k")
    assert (
        found.equals(frame)
        and found["b"].sum() == frame["b"].sum()
        and found.groupby("a").b.max().equals(frame.groupby("a").b.max())
    )
