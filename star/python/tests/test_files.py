"""Tests of the fsspec file system `star://`."""

from __future__ import annotations

import fsspec
import numpy as np
import pytest
from conftest import Cluster

import starstore


@pytest.fixture
def files(cluster: Cluster) -> fsspec.AbstractFileSystem:
    return fsspec.filesystem("star", address=cluster.addresses[0], timeout=60)


def test_files_and_folders(files: fsspec.AbstractFileSystem) -> None:
    files.pipe({"dir/a.txt": b"first\nsecond", "dir/sub/b": b"bb", "dir/sub/c": b""})
    assert files.ls("dir", detail=False) == ["dir/a.txt", "dir/sub"]
    assert (
        files.find("dir")
        == ["dir/a.txt", "dir/sub/b", "dir/sub/c"]
        == files.glob("dir/**/*")[:1] + files.find("dir/sub")
    )
    assert files.isdir("dir/sub") and files.isfile("dir/a.txt") and files.size("dir/a.txt") == 12
    with files.open("dir/a.txt", "r") as file:
        assert file.readlines() == ["first\n", "second"]
    with files.open("dir/a.txt") as file:
        assert (file.seek(-3, 2), file.read(), file.read()) == (9, b"ond", b"")
    assert files.cat_file("dir/a.txt", start=-6) == b"second"
    files.mv("dir/a.txt", "dir/d.txt")
    assert not files.exists("dir/a.txt") and files.cat("dir/d.txt") == b"first\nsecond"
    with pytest.raises(IsADirectoryError, match="recursive"):
        files.rm("dir")
    files.rm("dir", recursive=True)
    for call in (files.ls, files.info, files.cat_file, files.open, files.rm_file):
        with pytest.raises(FileNotFoundError):
            call("dir/d.txt")


def test_a_file_is_written_whole_or_not_at_all(files: fsspec.AbstractFileSystem) -> None:
    with pytest.raises(ZeroDivisionError), files.open("whole/k", "wb") as file:
        file.write(b"half")
        _ = 1 // 0
    assert not files.exists("whole/k")
    with files.open("whole/k", "xb") as file:
        file.write(b"whole")
    with pytest.raises(starstore.ConflictError), files.open("whole/k", "xb") as file:
        file.write(b"again")
    assert files.cat("whole/k") == b"whole"
    with pytest.raises(ValueError, match="written whole"):
        files.open("whole/k", "ab")


def test_parquet_and_csv(cluster: Cluster) -> None:
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    frame = pandas.DataFrame({"a": np.arange(1000), "b": ["x", "y"] * 500})
    url = f"star://{cluster.addresses[0]}/frames/one"
    frame.to_parquet(f"{url}.parquet")
    assert pandas.read_parquet(f"{url}.parquet").equals(frame)
    assert pandas.read_parquet(f"{url}.parquet", columns=["b"]).shape == (1000, 1)
    frame.to_csv(f"{url}.csv", index=False)
    assert pandas.read_csv(f"{url}.csv").equals(frame)
