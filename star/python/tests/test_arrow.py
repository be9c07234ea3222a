"""Tests of storing Arrow tables."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import pytest
from conftest import Cluster, running

import starstore
from starstore import arrow

pa = pytest.importorskip("pyarrow")
ROWS = 10_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """One server. With several, a read right after a write can be a copy, and these tests check what is shared."""
    with running(1) as cluster:
        yield cluster


def test_a_table_is_written_and_read_without_a_copy(store: starstore.Client) -> None:
    numbers = np.arange(ROWS)
    columns = {"n": numbers, "at": numbers.astype("M8[ms]"), "text": [f"row {n}" if n % 3 else None for n in numbers]}
    table = pa.table(columns, metadata={"source": "test"})
    assert any(np.shares_memory(np.frombuffer(part, np.uint8), numbers) for part in arrow.parts(table))
    arrow.set_table(store, "table/k", table)
    allocated = pa.total_allocated_bytes()
    found = arrow.get_table(store, "table/k")
    assert pa.total_allocated_bytes() == allocated
    assert np.shares_memory(found["n"].chunk(0).to_numpy(), np.frombuffer(store["table/k"], np.uint8))
    assert pa.ipc.open_file(bytes(store["table/k"])).read_all().equals(table)
    with pytest.raises(starstore.ConflictError):
        arrow.set_table(store, "table/k", table, if_absent=True)
    del store["table/k"]
    assert found.equals(table, check_metadata=True)


def test_unusual_tables_round_trip(store: starstore.Client) -> None:
    chunks = [pa.array(words).dictionary_encode() for words in (["a", "b"], ["c"])]
    nested = pa.table({"lists": [[1], None, [2, 3]], "structs": [{"a": "x"}, {"a": None}, None]})
    for table in (pa.table({"words": pa.chunked_array(chunks)}), nested, nested.slice(1), nested[:0], pa.table({})):
        arrow.set_table(store, "table/unusual", table)
        assert arrow.get_table(store, "table/unusual").equals(table)


def test_polars_shares_the_columns(store: starstore.Client) -> None:
    polars = pytest.importorskip("polars")
    frame = polars.DataFrame({"n": np.arange(ROWS), "text": [f"a rather long row {n}" for n in range(ROWS)]})
    frame = frame.with_columns(kind=polars.col("text").str.slice(-1).cast(polars.Categorical))
    arrow.set_table(store, "table/polars", frame)
    found = polars.from_arrow(arrow.get_table(store, "table/polars"), rechunk=False)
    assert found.equals(frame) and found.schema == frame.schema
    assert np.shares_memory(found["n"].to_numpy(), np.frombuffer(store["table/polars"], np.uint8))


def test_malformed_tables_are_refused(store: starstore.Client) -> None:
    file = b"".join(arrow.parts(pa.table({"text": ["a" * 77, "b"]})))
    wrong_offset = file.replace(np.array([0, 77, 78], "<i4").tobytes(), np.array([0, 1 << 30, 78], "<i4").tobytes())
    for data in (b"", b"something else", file[:-1], file[8:200], wrong_offset):
        store["table/bad"] = data
        with pytest.raises(starstore.FormatError, match="set_table"):
            arrow.get_table(store, "table/bad")
