"""Tests of the fsspec file system `star://`."""

from __future__ import annotations

import errno
import multiprocessing
import os
import pickle
from datetime import UTC, datetime
from pathlib import Path, PurePosixPath

import fsspec
import numpy as np
import pytest
from conftest import Cluster, running
from times import TIMEOUT

import starstore


@pytest.fixture
def files(cluster: Cluster) -> fsspec.AbstractFileSystem:
    return fsspec.filesystem("star", address=cluster.addresses[0], timeout=TIMEOUT)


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
        files.open("whole/k", "r+b")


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


def test_duckdb(files: fsspec.AbstractFileSystem) -> None:
    db = pytest.importorskip("duckdb").connect()
    db.register_filesystem(files)
    url = files.unstrip_protocol("duck")
    for rows, mode in ((4, ""), (6, ", overwrite")):
        query = f"select range n, range % 2 p from range({rows})"
        db.execute(f"copy ({query}) to '{url}/parts' (format parquet, partition_by p{mode})")
        db.execute(f"copy ({query}) to '{url}/one.parquet'")
        for path in ("parts/*/*.parquet", "one.parquet"):
            assert db.execute(f"select sum(n) from '{url}/{path}'").fetchone() == (sum(range(rows)),)


def test_standard_exceptions(files: fsspec.AbstractFileSystem, tmp_path: Path) -> None:
    files.pipe("errors/file", b"1")
    (tmp_path / "local").write_bytes(b"2")
    for call in (files.rm, files.modified, files.ukey, lambda path: files.rm(path, recursive=True)):
        with pytest.raises(FileNotFoundError) as missing:
            call("errors/nothing")
        assert (missing.value.errno, missing.value.filename) == (errno.ENOENT, "errors/nothing")
    for call in (files.open, files.cat_file, files.rm_file, lambda path: files.mv(path, "elsewhere")):
        with pytest.raises(IsADirectoryError):
            call("errors")
    with pytest.raises(FileExistsError):
        files.put_file(tmp_path / "local", "errors/file", mode="create")
    with pytest.raises(FileExistsError) as exists:
        files.pipe_file("errors/file", b"2", mode="create")
    copy = pickle.loads(pickle.dumps(exists.value))
    assert (copy.errno, copy.key, copy.version) == (errno.EEXIST, "errors/file", files.info("errors/file")["version"])
    with pytest.raises(OSError, match="has files"):
        files.rmdir("errors")
    assert files.cat(PurePosixPath("errors/file")) == b"1"


def test_a_folder_made_by_url_can_be_listed(files: fsspec.AbstractFileSystem) -> None:
    for remove in (files.rmdir, lambda path: files.rm(path, recursive=True)):
        files.makedirs(files.unstrip_protocol("empty"))
        assert files.ls("empty") == []
        remove("empty")
        with pytest.raises(FileNotFoundError):
            files.ls("empty")


def test_find_agrees_with_fsspec(files: fsspec.AbstractFileSystem) -> None:
    files.pipe(dict.fromkeys(["tree/a", "tree/b/c", "tree/b/d/e", "tree/b.txt", "tree/f/g/h/i", "tree2/j"], b"x"))
    for path in ("tree", "tree/b", "tree/a", "tree/nothing"):
        for depth in (None, 1, 2, 3):
            for withdirs in (False, True):
                assert files.find(path, depth, withdirs) == fsspec.AbstractFileSystem.find(files, path, depth, withdirs)
    files.rm("tree", recursive=True)
    assert files.glob("tree*/**") == ["tree2", "tree2/j"]


def test_times_and_checksums_follow_the_content(files: fsspec.AbstractFileSystem, tmp_path: Path) -> None:
    cached = fsspec.filesystem("filecache", fs=files, cache_storage=str(tmp_path), check_files=True)
    seen = []
    for write, value in ((files.pipe, b"one"), (files.pipe, b"two"), (files.client.set, b"six")):
        write("changing/k", value)
        seen.append((files.ukey("changing/k"), files.checksum("changing/k"), files.checksum("changing")))
        assert files.ukey("changing/k") == seen[-1][0]
        assert files.modified("changing/k") == files.modified("changing/k") == files.modified("changing")
        assert abs(datetime.now(UTC) - files.modified("changing/k")).total_seconds() < 600
        with cached.open("changing/k") as file:
            assert file.read() == value
    assert all(len(set(column)) == 3 for column in zip(*seen, strict=True))


def test_copies_keep_bytes_and_attributes(files: fsspec.AbstractFileSystem, tmp_path: Path) -> None:
    value = os.urandom(9 << 20)
    (tmp_path / "up").write_bytes(value)
    files.put_file(tmp_path / "up", "copies/a", content_type="image/png", metadata={"by": "me"})
    files.cp_file("copies/a", "copies/b")
    files.mv("copies/b", "copies/c")
    files.get_file("copies/c", str(tmp_path / "down"))
    assert (tmp_path / "down").read_bytes() == value
    info = files.info("copies/c")
    assert (info["content_type"], info["metadata"]) == ("image/png", {"by": "me"})


def test_copies_and_appends_leave_out_the_entry_of_the_s3_gateway(files: fsspec.AbstractFileSystem) -> None:
    files.pipe_file("entry/a", b"data", metadata={"by": "me", "s3:": "{}"})
    files.cp_file("entry/a", "entry/b")
    with files.open("entry/a", "ab") as file:
        file.write(b"more")
    assert files.info("entry/a")["metadata"] == files.info("entry/b")["metadata"] == {"by": "me"}
    assert files.find("copies") == ["copies/a", "copies/c"]
    files.rm("copies", recursive=True)


def test_a_move_never_loses_a_file(files: fsspec.AbstractFileSystem) -> None:
    both = {"moves/a": b"1", "moves/b": b"", "moves/sub/a": b"2"}
    files.pipe(both)
    files.mv("moves/a", "/moves/a")
    files.mv("moves/a", "moves/")
    with pytest.raises(OSError, match="Nothing was moved"):
        files.mv("moves/", "moves/sub", recursive=True)
    with pytest.raises(OSError, match="same target"):
        files.mv(["moves/a", "moves/sub/a"], "moved/")
    assert files.cat(files.find("moves")) == both
    with pytest.raises(ZeroDivisionError), files.transaction:
        files.mv("moves/", "moved/", recursive=True, maxdepth=1)
        _ = 1 // 0
    assert files.cat(["moved/a", "moves/sub/a"]) == {"moved/a": b"1", "moves/sub/a": b"2"}


def test_forks_and_pickles(files: fsspec.AbstractFileSystem) -> None:
    with files.open("forks/parent", "wb", block_size=4) as file:
        file.write(b"before ")
        for context in (multiprocessing.get_context("fork"), multiprocessing.get_context("spawn")):
            method = context.get_start_method()
            child = context.Process(target=files.pipe, args=(f"forks/{method}", b"child"))
            child.start()
            child.join()
            assert files.cat(f"forks/{method}") == b"child"
        file.write(b"after")
    assert pickle.loads(pickle.dumps(files)).cat("forks/parent") == b"before after"


def test_a_full_and_a_stopped_store() -> None:
    with running(1, "store.capacity_bytes=64 MiB") as cluster:
        files = fsspec.get_filesystem_class("star")(cluster.addresses[0], timeout=TIMEOUT, transport="tcp")
        files.pipe("k", b"old")
        assert files.unstrip_protocol("k") == f"star://{cluster.addresses[0]}/k"
        with pytest.raises(starstore.StoreFullError) as full:
            files.pipe("k", bytes(80 << 20))
        assert isinstance(full.value, OSError) and full.value.errno == errno.ENOSPC
        assert files.cat("k") == b"old"
        files.client = starstore.connect(files.address, timeout=2, transport="tcp")
    with pytest.raises(ConnectionError):
        files.exists("k")
