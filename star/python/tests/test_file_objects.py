"""Tests of the open files of `star://`: reads, writes, failures and transactions."""

from __future__ import annotations

import array
import errno
import gc
import gzip
import io
import os
import pickle
import random
import time
import tracemalloc
import zipfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import fsspec
import numpy as np
import pytest
from conftest import Cluster
from times import TIMEOUT

import starstore

Files: TypeAlias = fsspec.AbstractFileSystem


@pytest.fixture
def files(cluster: Cluster) -> Files:
    return fsspec.filesystem("star", address=cluster.addresses[0], timeout=TIMEOUT)


@pytest.fixture
def remote(cluster: Cluster) -> Files:
    return fsspec.filesystem("star", address=cluster.addresses[0], timeout=TIMEOUT, transport="tcp")


class Counting:
    """A client that records the lengths of the values that it reads."""

    def __init__(self, client: starstore.Client) -> None:
        self.client = client
        self.lengths: list[int] = []

    def __getattr__(self, name: str) -> Callable[..., object]:
        def call(*args: object, **options: object) -> object:
            result = getattr(self.client, name)(*args, **options)
            if isinstance(result, (bytes, starstore.Object)):
                self.lengths.append(len(result))
            return result

        return call


@pytest.mark.parametrize("transport", ["files", "remote"])
def test_reads_agree_with_bytesio(request: pytest.FixtureRequest, transport: str) -> None:
    files, rng = request.getfixturevalue(transport), random.Random(1)
    value = rng.randbytes(500_000)
    files.pipe("reads/k", value)
    model = io.BytesIO(value)
    with files.open("reads/k", block_size=100_000) as file:
        for _ in range(200):
            number = rng.choice([0, 1, 100, 70_000, 250_000, 600_000])
            name, args = rng.choice([("read", [number]), ("seek", [number]), ("readline", []), ("read", [])])
            assert (getattr(file, name)(*args), file.tell()) == (getattr(model, name)(*args), model.tell())
        file.seek(0)
        numbers = array.array("i", [0] * 50_000)
        assert (file.readinto(numbers), numbers.tobytes()) == (200_000, value[:200_000])
        assert pickle.loads(pickle.dumps(file)).read() == value[200_000:]
    with pytest.raises(ValueError, match="closed"):
        file.read()
    edges = [None, 0, 7, -7, 500_000, 600_000, -600_000]
    assert all(files.cat_file("reads/k", start, end) == value[start:end] for start in edges for end in edges)


def test_only_the_needed_bytes_are_fetched(remote: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    remote.pipe("ranges/k", (b"x" * 99 + b"\n") * 20_000)
    client = Counting(remote.client)
    monkeypatch.setattr(remote, "client", client)
    assert remote.ls("ranges") == [remote.info("ranges/k")] and remote.exists("ranges/k") and remote.du("ranges")
    assert remote.cat_file("ranges/k", 0, 8) == b"x" * 8 and client.lengths == [8]
    assert remote.tail("ranges/k", 2) == b"x\n" and client.lengths == [8, 2]
    with remote.open("ranges/k") as file:
        assert sum(1 for _ in file) == 20_000
    assert len(client.lengths) < 10 and sum(client.lengths) == 2_000_010


def test_an_open_file_never_mixes_versions(files: Files, remote: Files) -> None:
    files.pipe("versions/k", b"a" * 500_000)
    while not files.client.try_get("versions/k")[0]:  # The local server may be behind.
        time.sleep(0.01)
    with files.open("versions/k") as local, remote.open("versions/k") as file:
        assert local.read(1) == file.read(1) == b"a"
        pickled = pickle.dumps(file)
        files.pipe("versions/k", b"b" * 500_000)
        assert local.read() == b"a" * 499_999
        for call in (file.read, lambda: pickle.loads(pickled)):
            with pytest.raises(OSError, match="open it again") as error:
                call()
            assert error.value.errno == errno.ESTALE


@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize("mode", ["wb", "w", "ab"])
@pytest.mark.parametrize("by_url", [False, True])
def test_only_a_clean_close_stores(
    files: Files, caplog: pytest.LogCaptureFixture, by_url: bool, mode: str, compression: str | None
) -> None:
    def opened() -> Any:  # noqa: ANN401
        if by_url:
            return fsspec.open(files.unstrip_protocol("clean/k"), mode, compression=compression)
        return files.open("clean/k", mode, compression=compression, block_size=2)

    part = b"new" if "b" in mode else "new"
    old = gzip.compress(b"old") if compression else b"old"
    files.pipe("clean/k", old)
    with pytest.raises(ZeroDivisionError), opened() as file:
        file.write(part)
        _ = 1 // 0
    file = opened().__enter__()
    file.write(part)
    del file
    gc.collect()
    assert files.cat("clean/k") == old and "never closed" in caplog.text
    try:
        _ = 1 // 0
    except ZeroDivisionError:
        with opened() as file:
            file.write(part)
    with files.open("clean/k", compression=compression) as file:
        assert file.read() == (b"oldnew" if mode == "ab" else b"new")


def test_commit_stores_during_an_exception(files: Files) -> None:
    file = files.open("handled/k", "wb")
    try:
        _ = 1 // 0
    except ZeroDivisionError:
        file.write(b"wanted")
        file.commit()
    assert file.closed and files.cat("handled/k") == b"wanted"


def test_commit_does_not_report_success_for_a_discarded_file(files: Files) -> None:
    file = files.open("discarded/k", "wb")
    try:
        _ = 1 // 0
    except ZeroDivisionError:
        with pytest.raises(OSError, match="was not stored"):
            file.close()
    with pytest.raises(ValueError, match="was discarded"):
        file.commit()
    assert not files.exists("discarded/k")


@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize("mode", ["wb", "w"])
def test_a_close_that_discards_the_file_raises(files: Files, mode: str, compression: str | None) -> None:
    files.pipe("finally/k", b"old")
    file = files.open("finally/k", mode, compression=compression)
    with pytest.raises(OSError, match="was not stored.*ZeroDivisionError"):
        try:
            file.write(b"new" if "b" in mode else "new")
            _ = 1 // 0
        finally:
            file.close()
    assert files.cat("finally/k") == b"old"


def test_a_move_and_an_append_keep_the_expiry(files: Files) -> None:
    files.pipe("expiring/a", b"1", ttl=3600)
    expires = files.info("expiring/a")["expires"]
    files.mv("expiring/a", "expiring/b")
    with files.open("expiring/b", "ab") as file:
        file.write(b"2")
    assert (files.cat("expiring/b"), files.info("expiring/b")["expires"]) == (b"12", expires)
    files.mv("expiring/b", "expiring/c", ttl=None)
    assert "expires" not in files.info("expiring/c")


def test_an_option_is_applied_or_refused(files: Files, tmp_path: Path) -> None:
    files.pipe("options/k", bytes(100_000))
    calls: list[Callable[..., object]] = [
        partial(files.open, "options/k", "wb"),
        partial(files.open, "options/k"),
        partial(files.cat_file, "options/k"),
        partial(files.pipe, "options/k", b""),
        partial(files.mv, "options/k", "options/moved"),
        partial(fsspec.open, files.unstrip_protocol("options/k"), "wb"),
    ]
    for call in calls:
        with pytest.raises(TypeError, match="'ifVersion'"):
            call(ifVersion=99)
    with pytest.raises(ValueError, match="all=True"):
        files.rm("", recursive=True)
    cached = fsspec.filesystem("star", address=files.address, timeout=TIMEOUT, transport="tcp", cache=str(tmp_path))
    with cached.open("options/k") as file:
        assert file.read() == bytes(100_000) and starstore.Cache(tmp_path).usage()["files"] == 1


def test_the_second_of_two_conditional_writers_fails(files: Files) -> None:
    for mode, error, wanted in (("xb", FileExistsError, b"1"), ("ab", starstore.ConflictError, b"11")):
        first, second = files.open("racing/k", mode), files.open("racing/k", mode)
        first.write(b"1")
        second.write(b"2")
        first.close()
        with pytest.raises(error):
            second.close()
        assert files.cat("racing/k") == wanted


def test_writes_stream(files: Files) -> None:
    part = os.urandom(1 << 20)
    tracemalloc.start()
    try:
        with files.open("streams/k", "wb", block_size=2 << 20) as file:
            for _ in range(24):
                file.write(part)
            assert file.tell() == 24 << 20 and not files.exists("streams/k")
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()
    assert files.cat("streams/k") == part * 24
    files.rm("streams/k")


def test_writes_take_the_bytes_of_any_buffer(files: Files) -> None:
    numbers = np.arange(12.0).reshape(3, 4)
    with files.open("buffers/k", "wb") as file:
        assert [file.write(one) for one in (numbers, numbers.T, numbers[:0])] == [96, 96, 0]
        with pytest.raises(TypeError, match="Python objects"):
            file.write(np.array([None]))
    assert files.cat("buffers/k") == numbers.tobytes() + numbers.T.tobytes()


def test_writers_that_seek(files: Files) -> None:
    with files.open("seeks/k", "wb", block_size=100) as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("member", b"x" * 1000)
    with pytest.raises(io.UnsupportedOperation, match="seek"), files.open("seeks/k", "wb", block_size=100) as file:
        file.write(bytes(1000))
        file.seek(0)
    with files.open("seeks/k") as file:
        assert zipfile.ZipFile(file).read("member") == b"x" * 1000


def test_transactions(files: Files) -> None:
    def write() -> None:
        files.pipe("together/a", b"new")
        files.write_text("together/b", "new")
        assert files.cat(files.find("together")) == {"together/a": b"old"}

    files.pipe("together/a", b"old")
    with pytest.raises(ZeroDivisionError), files.transaction:
        write()
        _ = 1 // 0
    with pytest.raises(ValueError, match="was not closed"), files.transaction:
        write()
        files.open("together/c", "w").write("half")
    with files.transaction:
        write()
    assert files.cat(files.find("together")) == {"together/a": b"new", "together/b": b"new"}


def test_a_forked_child_does_not_store_the_file_of_its_parent(files: Files) -> None:
    files.pipe("inherited", b"old")
    with files.open("inherited", "wb") as file:
        file.write(b"half")
        if (child := os.fork()) == 0:
            try:
                file.close()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert files.cat("inherited") == b"old"
        file.write(b" and the rest")
    assert files.cat("inherited") == b"half and the rest"
