"""Tests that fsspec's calls for many files take few requests, and have the results and errors of single calls."""

# ruff: noqa: F811

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec
import numpy as np
import pytest
from conftest import running
from fsspec import AbstractFileSystem
from test_cache import MIB, Server
from test_keys import Closed
from test_revisions import name, server  # noqa: F401
from times import TIMEOUT

import starstore


@pytest.fixture(params=["auto", "tcp"])
def files(server: Server, request: pytest.FixtureRequest) -> AbstractFileSystem:
    return fsspec.filesystem("star", address=server.address, timeout=TIMEOUT, transport=request.param)


def record_calls(monkeypatch: pytest.MonkeyPatch, *methods: str) -> list[str]:
    """Returns a list to which each call of these methods of any client adds its name."""
    calls: list[str] = []

    def wrap(method: str) -> None:
        original = getattr(starstore.Client, method)

        def recording(*arguments: Any, **options: Any) -> object:  # noqa: ANN401
            calls.append(method)
            return original(*arguments, **options)

        monkeypatch.setattr(starstore.Client, method, recording)

    for method in methods:
        wrap(method)
    return calls


def test_many_files_take_few_bounded_calls(
    files: AbstractFileSystem, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = {f"{name}/{number}": b"%d" % number for number in range(1500)}
    calls = record_calls(monkeypatch, "set_many", "get_many", "writer", "get", "try_get")
    files.pipe(values)
    assert files.cat(list(values)) == values
    assert calls == ["set_many"] * 2 + ["get_many"] * 2
    calls.clear()
    large = {f"{name}/{number}": bytes([number]) * size * MIB for number, size in enumerate([3, 3, 5])}
    files.pipe(large)
    assert calls == ["set_many", "set_many", "writer"] and files.cat(list(large)) == large


def test_batches_store_what_single_writes_do(files: AbstractFileSystem, name: str) -> None:
    values = {"a": b"first", "a/": b"second", "b": bytearray(b"b"), "c": np.arange(6)[::2], "d": b""}
    files.pipe(f"{name}/batch/b", b"old", ttl=100, content_type="text/plain")
    files.pipe({f"{name}/batch/{path}": value for path, value in values.items()})
    AbstractFileSystem.pipe(files, {f"{name}/single/{path}": value for path, value in values.items()})
    for path in "abcd":
        batch, single = (f"{name}/{folder}/{path}" for folder in ("batch", "single"))
        assert files.cat(batch) == files.cat(single) and files.info(batch).keys() == files.info(single).keys()

    files.pipe({f"{name}/expiring": b""}, ttl=100)
    assert "expires" in files.info(f"{name}/expiring")
    with pytest.raises(FileExistsError):
        files.pipe({f"{name}/expiring": b""}, mode="create")
    with pytest.raises(ZeroDivisionError), files.transaction:
        files.pipe({f"{name}/discarded": b""})
        _ = 1 // 0
    assert not files.exists(f"{name}/discarded")


@pytest.mark.parametrize(
    ("path", "value", "error"),
    [("x" * 2000, b"", starstore.TooLargeError), ("", b"", IsADirectoryError), ("text", "text", TypeError)],
    ids=["long key", "no key", "no bytes"],
)
def test_a_refused_file_stops_the_writes_at_its_place(
    files: AbstractFileSystem, name: str, path: str, value: object, error: type[Exception]
) -> None:
    with pytest.raises(error):
        files.pipe({f"{name}/before": b"1", path: value, f"{name}/after": b"2"})
    assert files.find(name) == [f"{name}/before"]


def outcome(cat: Any, *arguments: Any, **options: Any) -> object:  # noqa: ANN401
    try:
        found = cat(*arguments, **options)
    except Exception as error:
        return repr(error)
    return [(path, repr(value)) for path, value in found.items()] if isinstance(found, dict) else found


@pytest.mark.parametrize("on_error", ["raise", "omit", "return"])
def test_batches_read_what_single_reads_do(files: AbstractFileSystem, name: str, on_error: str) -> None:
    files.pipe({f"{name}/{path}": path.encode() for path in ("a", "b", "sub/c")})
    lists = [[], ["a"], ["b", "missing", "a", "a"], ["a", "sub"], ["a", "x" * 2000], ["*", "sub/c"]]
    paths = [f"{name}/{path}" for path in ("a", "missing", "*", "a*", "none*", "")]
    for path in [*paths, *([f"{name}/{one}" for one in listed] for listed in lists), ["", f"{name}/a"]]:
        for options in ({}, {"start": 1}, {"recursive": "" not in path or isinstance(path, str)}):
            expected = outcome(AbstractFileSystem.cat, files, path, on_error=on_error, **options)
            assert outcome(files.cat, path, on_error=on_error, **options) == expected, (path, options)


def test_a_forbidden_file_does_not_fail_the_others(tmp_path: Path) -> None:
    closed = Closed(tmp_path)
    closed.keys("init")
    with running(1, closed.folder) as cluster:
        closed.address = cluster.addresses[0]
        files = fsspec.filesystem("star", key_file=closed.add("owner", "--write", "own/"), timeout=TIMEOUT)
        with pytest.raises(PermissionError):
            files.pipe({"own/a": b"a", "other/b": b"b"})
        found = files.cat(["own/a", "other/b"], on_error="return")
        assert found["own/a"] == b"a" and isinstance(found["other/b"], PermissionError)


def test_a_glob_lists_only_what_its_beginning_can_match(
    files: AbstractFileSystem, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths = ["a", "a1", "a2/x", "a2/y/z", "ab.txt", "b/a1", "b/c/d", "b1"]
    files.pipe({f"{name}/{path}": b"" for path in paths})
    listed: list[str] = []
    scan = starstore.Client.scan

    def recording(
        client: starstore.Client, *arguments: str, limit: int | None = None
    ) -> Iterator[starstore.ObjectInfo]:
        for entry in scan(client, *arguments, limit=limit):
            listed.append(entry.key.removeprefix(f"{name}/"))
            yield entry

    monkeypatch.setattr(starstore.Client, "scan", recording)
    beginnings = {"a*": "a", "a?": "a", "a[12]": "a", "a*/": "a", "a*/*": "a", "a*/**": "a", "b/c*/d": "b/c"}
    for pattern, beginning in (beginnings | {"b/**": "b/", "*1": "", "a2": "a2", "c*": "c"}).items():
        for options in ({}, {"detail": True}, {"maxdepth": 1}):
            listed.clear()
            found = files.glob(files.unstrip_protocol(name) + f"/{pattern}", **options)
            assert all(path.startswith(beginning) for path in listed), pattern
            assert found == AbstractFileSystem.glob(files, f"{name}/{pattern}", **options), pattern
    assert files.glob(f"{name}/{'x' * 2000}*") == []
