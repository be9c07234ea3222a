"""Tests revisions of many files: sharing them, choosing some, and starting from the cache without a cluster."""

# ruff: noqa: F811

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from conftest import running
from test_cache import MIB, Server
from test_huggingface import SHARDS, save
from test_model_parts import add
from test_revisions import name, server, store  # noqa: F401
from times import TIMEOUT

import starstore
from starstore import huggingface

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")

FILES = {"README": b"text", "empty": b"", "train/a/0": os.urandom(MIB), "train/1.tmp": b"1", "test/0": b"2" * 5000}


def contents(folder: str) -> dict[str, bytes]:
    return {str(one.relative_to(folder)): one.read_bytes() for one in Path(folder).rglob("*") if one.is_file()}


@pytest.fixture
def memory_cache(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Puts the default cache where a sync costs nothing."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as path:
        monkeypatch.setenv("STAR_CACHE_DIR", path)
        yield


@pytest.mark.usefixtures("memory_cache")
def test_a_servers_machine_shares_more_files_than_it_can_pin(server: Server, name: str, tmp_path: Path) -> None:
    files = {str(number): os.urandom(4096) for number in range(1000)} | {"large": os.urandom(MIB), "small": b"1"}
    worker = starstore.connect(server.address, timeout=TIMEOUT)
    huggingface.push(worker, name, add(tmp_path / "many", files))
    with server.traffic() as traffic:
        revision = huggingface.get(worker, name)
    assert dict(revision.files) == files and all(file.in_place for file in revision.files.values())
    assert [path for path, file in revision.files.items() if not file.cached] == ["large"]
    assert traffic["requests"] < 100
    assert contents(revision.path) == files and starstore.Cache().usage()["files"] == len(files)
    worker[f"{name}-other"] = bytes(5000)
    assert worker[f"{name}-other"].in_place

    # With no pin left, a small revision is shared too.
    pins = [worker[key] for key in worker.keys(revision.prefix)]
    assert not worker[f"{name}-other"].in_place
    huggingface.push(worker, f"{name}-few", add(tmp_path / "few", {"data": bytes(5000)}))
    assert huggingface.get(worker, f"{name}-few").files["data"].cached
    del pins


def test_patterns_fetch_only_some_files(server: Server, store: starstore.Client, name: str, tmp_path: Path) -> None:
    pushed = huggingface.push(store, name, add(tmp_path, FILES))
    worker = server.connect()
    with server.traffic() as traffic:
        part = huggingface.get(worker, name, ignore_patterns="train/")
    assert traffic["sent_bytes"] < MIB // 2 and part.id == pushed and part.is_current()
    assert contents(part.path) == {path: FILES[path] for path in ("README", "empty", "test/0")}
    followed = huggingface.follow(worker, name, allow_patterns=["train/*", "README"], ignore_patterns=["*.tmp"])
    assert set(next(followed).files) == {"README", "train/a/0"}
    with pytest.raises(KeyError, match="choose no file"):
        huggingface.get(worker, name, allow_patterns="valid/*")
    with pytest.raises(starstore.ModelError, match="patterns left out"):
        huggingface.push(store, f"{name}-copy", part)


def test_follow_yields_a_part_of_a_revision_once(
    store: starstore.Client, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = huggingface.push(store, name, add(tmp_path, FILES))
    followed = huggingface.follow(store, name, allow_patterns="README")
    assert next(followed).id == first
    waiting = SimpleNamespace(sleep=lambda _: huggingface.push(store, name, add(tmp_path, {"README": b"new"})))
    monkeypatch.setattr(huggingface.read, "time", waiting)
    assert dict(next(followed).files) == {"README": b"new"}


@pytest.mark.parametrize("is_pushed", [True, False])
def test_a_part_of_a_model_has_its_id_but_does_not_load(
    store: starstore.Client, name: str, tmp_path: Path, is_pushed: bool
) -> None:
    if is_pushed:
        huggingface.push(store, name, save(tmp_path, 1))
    else:
        store.set_many({f"{name}/{file.name}": file.read_bytes() for file in save(tmp_path, 1).iterdir()})
    part = huggingface.get(store, name, ignore_patterns=SHARDS[1])
    assert part.id == huggingface.get(store, name).id and SHARDS[0] in part.files
    with pytest.raises(starstore.ModelError, match=f"leave out '{SHARDS[1]}'"):
        part.model()


def test_a_worker_starts_from_its_cache_while_the_cluster_is_down(tmp_path: Path, cache_directory: Path) -> None:
    with running(1) as cluster:
        [address] = cluster.addresses
        local = cluster.connect()
        remote = starstore.connect(address, transport="tcp", timeout=TIMEOUT)
        impatient = starstore.connect(address, transport="tcp", timeout=1)
        whole = huggingface.push(local, "set", add(tmp_path / "set", FILES), keep=2)
        path = huggingface.get(remote, "set").path
        partial = huggingface.push(local, "set", add(tmp_path / "set", {"README": b"new", "test/0": b"newer"}))
        huggingface.get(remote, "set", ignore_patterns="test/")
        # A server's machine caches a small revision when it needs its path.
        pinned = huggingface.push(local, "pinned", add(tmp_path / "pinned", FILES))
        assert huggingface.get(local, "pinned").path

    found = huggingface.get_cached("set", whole[:8])
    assert (found.id, found.path) == (whole, path) and dict(found.files) == FILES
    with pytest.raises(starstore.UnavailableError):
        found.is_current()
    assert contents(huggingface.get_cached("pinned", pinned, cache=cache_directory).path) == FILES
    assert huggingface.get_cached("set", partial, allow_patterns="README").files["README"] == b"new"
    for arguments, text in ((("set", partial), "lacks 'test/0'"), (("other", whole), "has no revision")):
        with pytest.raises(KeyError, match=text):
            huggingface.get_cached(*arguments)

    with pytest.warns(RuntimeWarning, match="taken from the cache"):
        assert huggingface.get(impatient, "set", whole).path == path
    with pytest.raises(starstore.UnavailableError):
        huggingface.get(impatient, "set")

    def run(*flags: str) -> subprocess.CompletedProcess[str]:
        program = [sys.executable, "-m", "starstore.huggingface", "--connect", address, "run", "set"]
        return subprocess.run([*program, *flags, "--", "ls", "{}"], capture_output=True, text=True, timeout=TIMEOUT)

    done = run("--revision", partial, "--exclude", "t*")
    assert (done.returncode, done.stdout.split()) == (0, ["README", "empty"]) and "warning: " in done.stderr
    refused = run("--revision", partial)
    assert (refused.returncode, run().returncode) == (1, 1) and "lacks 'test/0'" in refused.stderr

    for record in cache_directory.glob("*/records/*"):
        record.write_bytes(record.read_bytes()[:-1])
    with pytest.raises(KeyError, match="has no revision"):
        huggingface.get_cached("set", whole)
    starstore.Cache().clear()
    assert not list(cache_directory.glob("*/records/*"))


@pytest.mark.parametrize("is_writable", [True, False])
def test_a_cache_in_an_images_layer_is_not_copied(server: Server, name: str, tmp_path: Path, is_writable: bool) -> None:
    source = add(tmp_path / "source", {"data": os.urandom(MIB), "program": os.urandom(MIB)})
    (source / "program").chmod(0o755)
    pushed = huggingface.push(server.writer, name, source)
    server.write(name, MIB)
    program = f"""
import glob, os, subprocess, time, warnings, starstore
from starstore import huggingface
warnings.simplefilter("error")
connect = lambda cache: starstore.connect({server.address!r}, transport="tcp", cache=cache, timeout={TIMEOUT})
assert huggingface.get(connect("lower"), {name!r}).path
options = "lowerdir=lower,upperdir=upper,workdir=work{"" if is_writable else ",ro"}"
subprocess.run(["mount", "-t", "overlay", "-o", options, "none", "cache"], check=True)
offline = huggingface.get_cached({name!r}, {pushed!r}, cache="cache")
for revision in offline, huggingface.get(connect("cache"), {name!r}):
    assert revision.path.startswith(os.path.abspath("cache")) and os.access(revision.path + "/program", os.X_OK)
assert not glob.glob("upper/*/objects/*")
if {is_writable}:
    # A file that the container has fetched still records its uses.
    assert connect("cache")[{name!r}].cached
    [fetched] = glob.glob("upper/*/objects/*")
    os.utime(fetched, ns=(2**62, os.stat(fetched).st_mtime_ns))
    assert connect("cache")[{name!r}].cached and os.stat(fetched).st_atime < time.time() + 60
"""
    mount = 'mount -t tmpfs none "$0" && cd "$0" && mkdir lower upper work cache && exec "$@"'
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, str(tmp_path), sys.executable, "-c", program]
    subprocess.run(command, check=True, timeout=TIMEOUT)
