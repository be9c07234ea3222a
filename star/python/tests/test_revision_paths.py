"""Tests of a revision's path, and of the command line."""

from __future__ import annotations

import gc
import json
import os
import signal
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path

import pytest
from test_cache import MIB, Server
from test_huggingface import SHARDS, save
from test_model_parts import add
from test_revisions import server  # noqa: F401
from times import TIMEOUT, wait_until

import starstore
from starstore import huggingface

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("error::RuntimeWarning")]


@pytest.fixture
def name() -> str:
    return f"paths/{uuid.uuid4().hex}"


@pytest.fixture
def store(server: Server) -> starstore.Client:  # noqa: F811
    return server.writer


@pytest.fixture
def remote(server: Server) -> starstore.Client:  # noqa: F811
    """A client without a local server, which has not chosen a cache."""
    return starstore.connect(server.address, transport="tcp", timeout=TIMEOUT)


def push_data(store: starstore.Client, name: str, folder: Path) -> bytes:
    value = os.urandom(MIB)
    huggingface.push(store, name, add(folder / "source", {"data": value}), keep=1)
    return value


def test_only_a_worker_without_the_files_caches_them(
    store: starstore.Client, remote: starstore.Client, name: str, tmp_path: Path
) -> None:
    huggingface.push(store, name, save(tmp_path, 1, count=MIB // 4))
    local = huggingface.get(store, name)
    small = Path(local._small_folder(local._weights)[1])
    assert (small / "config.json").exists() and starstore.Cache().usage()["bytes"] < MIB
    fetched = huggingface.get(remote, name)
    assert all(fetched.files[shard].cached and not local.files[shard].cached for shard in SHARDS)
    assert fetched.path == huggingface.get(remote, name).path and starstore.Cache().usage()["bytes"] < 4 * MIB
    assert local.path == huggingface.get(store, name).path
    assert all(Path(fetched.path, path).read_bytes() == Path(local.path, path).read_bytes() for path in local.files)
    assert Path(fetched.path).name == small.name == f"starstore_{fetched.id}"


@pytest.mark.parametrize("has_cache", [True, False])
def test_a_path_stays_unchanged_while_its_revision_lives(
    store: starstore.Client,
    server: Server,  # noqa: F811
    name: str,
    tmp_path: Path,
    has_cache: bool,
) -> None:
    cache = starstore.Cache(size=3 * MIB)
    worker = server.connect(cache if has_cache else False)
    value = push_data(store, name, tmp_path)
    revision = huggingface.get(worker, name)
    file = Path(revision.path, "data")
    assert not file.stat().st_mode & 0o222

    def disturb() -> None:
        for _ in range(3):
            newer = push_data(store, name, tmp_path)
            other = huggingface.get(worker, name)
            assert Path(other.path, "data").read_bytes() == newer
        del other
        cache.clear()
        assert file.read_bytes() == value

    if (pid := os.fork()) == 0:
        del revision
        os._exit(0)
    os.waitpid(pid, 0)
    disturb()
    reading, writing = os.pipe()
    if (pid := os.fork()) == 0:
        os.close(writing)
        os.read(reading, 1)
        del revision
        os._exit(0)
    try:
        del revision
        gc.collect()
        disturb()
    finally:
        os.close(reading)
        os.close(writing)
        os.waitpid(pid, 0)
    assert cache.clear()["files"] == 0 and not file.exists()


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("fault", ["too small", "no directory", "bad size"])
def test_an_unusable_cache_gives_one_warning(
    store: starstore.Client,
    remote: starstore.Client,
    name: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    fault: str,
    is_remote: bool,
) -> None:
    value = push_data(store, name, tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    abandoned = add(tmp_path / "starstore-revision-abandoned", {"data": b""})
    if fault == "no directory":
        monkeypatch.setenv("STAR_CACHE_DIR", str(tmp_path / "source/data"))
    else:
        monkeypatch.setenv("STAR_CACHE_SIZE", "100 KiB" if fault == "too small" else "much")
    with pytest.warns(RuntimeWarning, match="cache") as caught:
        revisions = [huggingface.get(remote if is_remote else store, name) for _ in range(2)]
        assert [Path(one.path, "data").read_bytes() for one in revisions] == [value] * 2
    assert len(caught) == 1 and not abandoned.exists()
    del revisions
    assert not list(tmp_path.glob("starstore-revision-*"))


def test_a_later_revision_has_no_files_that_root_has_added(remote: starstore.Client, name: str, tmp_path: Path) -> None:
    files = {f"many/{number}": b"%d" % number for number in range(40)}
    huggingface.push(remote, name, add(tmp_path / "source", files))

    def contents(path: str) -> dict[str, bytes]:
        return {str(one.relative_to(path)): one.read_bytes() for one in Path(path).rglob("*") if one.is_file()}

    first = huggingface.get(remote, name)
    path = first.path
    Path(path, "many").chmod(0o700)
    Path(path, "many/added").touch()
    second = huggingface.get(remote, name)
    assert contents(second.path) == files and Path(path, "many/added").exists()
    del first
    assert huggingface.get(remote, name).path == path and contents(path) == files


@pytest.fixture
def program(server: Server) -> list[str]:  # noqa: F811
    return [sys.executable, "-m", "starstore.huggingface", "--connect", server.address, "--timeout", f"{TIMEOUT}s"]


def test_the_command_line(program: list[str], name: str, tmp_path: Path) -> None:
    def call(*words: str | Path, code: int = 0) -> str:
        done = subprocess.run([*program, *words], capture_output=True, text=True, timeout=TIMEOUT)
        assert done.returncode == code and "Traceback" not in done.stderr, done.stderr
        return (done.stdout + done.stderr).strip()

    first = call("push", name, save(tmp_path / "model", 1), "--keep", "3")
    notes = add(tmp_path / "notes", {"notes": b"text"})
    assert "--all-files" in call("push", name, notes, code=1)
    second = call("push", name, notes, "--all-files")
    listed = [json.loads(line) for line in call("list", name, "--json").splitlines()]
    assert [(one["id"], one["is_current"]) for one in listed] == [(second, True), (first, False)]
    script = 'cat "$0" "$STAR_REVISION_PATH/notes"; echo $STAR_REVISION_ID "$1"; exit 7'
    assert call("run", name, "--", "sh", "-c", script, "{}/notes", "--", code=7) == f"texttext{second} --"
    assert call("rollback", name) == first and call("list", name).splitlines()[0].endswith("current")
    assert "It keeps" in call("run", name, "--revision", "none", "--", "true", code=3)
    assert "cannot run" in call("run", name, "--", "/nonexistent", code=127)
    assert "at least 1" in call("push", name, notes, "--keep", "0", code=2)
    assert "after --" in call("run", name, "ls", "-l", code=2)
    (add(notes, {"script": b'#!/bin/sh\necho "$1"'}) / "script").chmod(0o755)
    call("push", name, notes, "--all-files")
    assert call("run", name, "--", "{}/script", "{{}}") == "{}"
    call("delete", name)
    assert "no pushed revision" in call("list", name, code=3)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_command_keeps_its_folder_but_pins_nothing(
    store: starstore.Client, program: list[str], name: str, tmp_path: Path, number: int
) -> None:
    value = push_data(store, name, tmp_path)
    gc.collect()
    before = store.capacity()["pinned_bytes"]
    command = [*program, "run", name, "--", "sh", "-c", "echo {}; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout
        file = Path(parent.stdout.readline().strip(), "data")
        huggingface.delete(store, name)
        assert store.capacity()["pinned_bytes"] <= before
        if number == signal.SIGKILL:
            parent.kill()
            parent.wait()
        starstore.Cache().clear()
        assert file.read_bytes() == value
        if number == signal.SIGTERM:
            parent.terminate()
            assert parent.wait() == 128 + signal.SIGTERM
    wait_until(lambda: starstore.Cache().clear()["files"] == 0)


@pytest.mark.parametrize("reader", ["store", "remote"])
def test_equal_files_keep_their_own_modes(
    store: starstore.Client, name: str, tmp_path: Path, reader: str, request: pytest.FixtureRequest
) -> None:
    value = os.urandom(MIB)
    folder = add(tmp_path / "source", {"first": value, "second": value})
    held = []
    for executable in ("first", "second"):
        for file in folder.iterdir():
            file.chmod(0o755 if file.name == executable else 0o644)
        huggingface.push(store, name, folder)
        held.append(huggingface.get(request.getfixturevalue(reader), name))
    found = [[file.name for file in Path(one.path).iterdir() if file.stat().st_mode & 0o100] for one in held]
    assert found == [["first"], ["second"]]
