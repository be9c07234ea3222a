"""Tests of storing numpy arrays and pickled Python values."""

from __future__ import annotations

import io
import pickle
import struct
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from conftest import Cluster, running
from times import TIMEOUT

import starstore
from starstore import arrays, objects


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """One server. With several, a read right after a write can be a copy, and these tests check what is shared."""
    with running(1) as cluster:
        yield cluster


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
        np.arange(5).astype(">m8[25us]"),
        np.ones(3, dtype=[(f"feature_{number}", "f4") for number in range(500)]),
        np.ones(3, dtype=[(f"feature_{number}", "f4") for number in range(4000)]),
        np.ones(3, dtype=[("温度", "f4"), ("größe", "u1")]),
        np.ones(3, dtype=np.dtype([(("title", "a"), "u1"), ("b", [("c", ">f8", (2, 3))])], align=True)),
        np.zeros(3, dtype=[]),
        np.ones(3, dtype=[(name, "f4") for name in np.array(["x", "y"])]),
        np.broadcast_to(np.arange(3), (4, 3)),
        np.arange(10)[::-1],
        np.rec.array([(1, 2.5)], dtype=[("a", "i4"), ("b", "f8")]),
        np.arange(6).reshape(2, 3).view(np.matrix),
    ],
    ids=lambda array: f"{str(array.dtype)[:30]}{array.shape}",
)
@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")
def test_arrays_round_trip(store: starstore.Client, array: np.ndarray) -> None:
    store.set_array("a/k", array)
    for writable in (False, True):
        found = store.get_array("a/k", writable=writable)
        assert found.dtype == array.dtype and found.shape == array.shape and (found == array).all()
        assert found.flags.writeable == writable or not array.size
        assert type(found) is type(array)
    loaded = np.load(io.BytesIO(bytes(store["a/k"])), max_header_size=1 << 20)
    assert (loaded == array).all(), "it is a file that numpy reads"
    store.set_object("a/k", array)
    found = store.get_object("a/k")
    assert type(found) is type(array) and found.dtype == array.dtype and (found == array).all()


@pytest.mark.parametrize("name", ["bfloat16", "float8_e5m2", "float8_e4m3fn", "float4_e2m1fn", "int4"])
def test_the_types_of_ml_dtypes_round_trip(store: starstore.Client, name: str) -> None:
    array = np.arange(4).astype(getattr(pytest.importorskip("ml_dtypes"), name)).reshape(2, 2).T
    store.set_array("ml/array", array)
    store.set_object("ml/object", array)
    for found in (store.get_array("ml/array"), store.get_object("ml/object")):
        assert found.dtype == array.dtype and found.tolist() == array.tolist() and not found.flags.writeable
    assert np.load(io.BytesIO(bytes(store["ml/array"]))).tobytes() == array.tobytes()
    with pytest.raises(TypeError, match="set_object"):
        store.set_array("ml/array", np.zeros(2, [("field", array.dtype)]))


class Metres(np.ndarray):  # type: ignore[misc]
    """A subclass whose meaning a file would lose."""


@pytest.mark.parametrize(
    "array",
    [
        np.ma.masked_equal([1.0, -9999.0], -9999.0),
        np.zeros(3).view(Metres),
        np.zeros(3, [("a", "i4"), ("b", "O")]),
        np.zeros(3, [("a", "i4"), ("b", "f4")])[["b", "a"]],
        np.zeros(1, [("long name " * 110_000, "i4")]),
    ],
    ids=["masked", "subclass", "object field", "reordered fields", "huge header"],
)
def test_an_array_that_would_change_is_refused(store: starstore.Client, array: np.ndarray) -> None:
    store["refused/k"] = b"old"
    with pytest.raises(TypeError, match="set_object"):
        store.set_array("refused/k", array)
    assert bytes(store["refused/k"]) == b"old"
    store.set_object("refused/k", array)
    found = store.get_object("refused/k")
    assert type(found) is type(array) and found.dtype == array.dtype and found.tolist() == array.tolist()


@pytest.mark.parametrize("version", [(1, 0), (2, 0), (3, 0)])
def test_files_of_numpy_are_read(store: starstore.Client, version: tuple[int, int]) -> None:
    array = np.ones((2, 3), [("温度" if version == (3, 0) else "größe", "f4")], order="F")
    file = io.BytesIO()
    np.lib.format.write_array(file, array, version=version)
    store["npy/k"] = file.getvalue()
    store.get_array("npy/k").dtype.names = ("renamed",)
    found = store.get_array("npy/k")
    assert found.dtype == array.dtype and (found == array).all() and found.flags.f_contiguous


@pytest.mark.parametrize(
    ("descr", "shape", "reason"),
    [
        ("'|O'", "(2,)", "Python objects"),
        ("[('a', [('b', '|O')])]", "(2,)", "Python objects"),
        ("'T'", "(2,)", "not one of numpy's own"),
        ("'<M8[s/0]'", "(2,)", "not one of numpy's own"),
        ("'<M8[0s]'", "(2,)", "not one of numpy's own"),
        ("'<f8'", "(9,)", "only 64 follow"),
        ("'<f8'", "(-1,)", "shape"),
        ("'<f8'", "(True,)", "shape"),
        ("'<f8'", f"(0, {2**62}, {2**62})", "too large"),
        ("'<f8'", f"(0, {2**62})", "too big"),
        ("[('a', 'V2147483647'), ('b', 'V2147483647'), ('c', 'V3')]", "(1,)", "dtype"),
        ("'<f8'", "(" * 5000, "not a Python literal"),
    ],
    ids=lambda text: text[:20],
)
def test_a_malformed_file_is_refused(store: starstore.Client, descr: str, shape: str, reason: str) -> None:
    text = f"{{'descr': {descr}, 'fortran_order': False, 'shape': {shape}}}".encode()
    store["bad/k"] = b"\x93NUMPY\x01\x00" + len(text).to_bytes(2, "little") + text + b"\x01" * 64
    with pytest.raises(starstore.FormatError, match=reason):
        store.get_array("bad/k")


def test_a_list_of_masked_arrays_is_refused(store: starstore.Client) -> None:
    with pytest.raises(TypeError, match="masks"):
        store.set_array("masks/k", [np.ma.masked_equal([1, 2], 1)])


def test_contiguous_data_is_not_copied_for_a_write(tmp_path: Path) -> None:
    mapped = np.memmap(tmp_path / "file", np.int64, "w+", shape=(100,))
    for array in (np.zeros((30, 40)), np.zeros((30, 40), order="F"), np.zeros(100, "M8[s]"), mapped):
        assert np.shares_memory(np.frombuffer(arrays.parts(array)[-1], np.uint8), array)
        assert np.shares_memory(np.frombuffer(objects.parts(np.asarray(array))[-1], np.uint8), array)


def test_arrays_are_aligned_over_tcp(cluster: Cluster) -> None:
    store = starstore.connect(*cluster.addresses, timeout=TIMEOUT, transport="tcp")
    for key in ("tcp/a", "tcp/ab", "tcp/abc"):
        store.set_array(key, np.arange(1000))
        assert store.get_array(key).flags.aligned and not store.get_array(key).flags.writeable
        store.set_object(key, np.arange(1000))
        assert store.get_object(key).flags.aligned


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
    for dtype, shape in ((object, None), ([("a", "O")], None), (np.int64, None), (np.int16, (4,))):
        with pytest.raises(starstore.FormatError, match="dtype"):
            store.get_array("n/k", dtype=dtype, shape=shape)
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


def test_time_columns_are_shared(store: starstore.Client) -> None:
    pandas = pytest.importorskip("pandas")
    times = pandas.date_range("2026-01-01", periods=10_000, freq="min")
    frame = pandas.DataFrame({"at": times, "zoned": times.tz_localize("UTC"), "age": times - times[0]}, index=times)
    store.set_object("times/k", frame)
    found, memory = store.get_object("times/k"), np.frombuffer(store["times/k"], np.uint8)
    assert all(np.shares_memory(column.array.asi8, memory) for column in (found.index, found["at"], found["zoned"]))
    assert np.shares_memory(found["age"].to_numpy(), memory)
    assert found.equals(frame) and found.resample("D").max().equals(frame.resample("D").max())
    own = store.get_object("times/k", writable=True)
    own.iloc[0, 0] = times[5]
    assert store.get_object("times/k").equals(frame)


def test_a_read_only_array_can_be_read_as_writable(store: starstore.Client) -> None:
    store.set_array("again/k", np.arange(10_000))
    store.set_object("again/k", store.get_array("again/k"))
    store.get_object("again/k", writable=True)[0] = 7
    assert (store.get_object("again/k") == np.arange(10_000)).all()


def test_an_object_without_a_checksum_is_read(store: starstore.Client) -> None:
    buffers: list[pickle.PickleBuffer] = []
    data = pickle.dumps(np.arange(5), protocol=5, buffer_callback=buffers.append)
    start = b"STARPKL1" + struct.pack("<3Q", 1, len(data), 40) + data
    store["plain/k"] = start.ljust(objects.aligned(len(start)), b"?") + bytes(buffers[0])
    assert store.get_object("plain/k").tolist() == [0, 1, 2, 3, 4]


def test_values_keep_their_type_or_are_refused(store: starstore.Client) -> None:
    pd = pytest.importorskip("pandas")
    for value in (pd.DataFrame({"a": [2**60 + 1], "b": [0.5]}), pd.Series([1, None], dtype="Int64")):
        with pytest.raises(TypeError, match="set_object"):
            store.set_array("converted", value)
    store.set_array("floats", pd.DataFrame({"a": [0.25], "b": [0.5]}))
    assert store.get_array("floats").tolist() == [[0.25, 0.5]]
    store.set_object("swapped", np.arange(4000).astype(">i4")[::2])
    assert store.get_object("swapped").dtype == np.dtype(">i4")


def test_a_huge_sequence_of_other_things_than_keys_is_refused(store: starstore.Client) -> None:
    for keys in (range(2**40), "key"):
        with pytest.raises(TypeError):
            store.get_many(keys)  # type: ignore[arg-type]
