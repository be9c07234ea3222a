"""Tests of `serve`, the fixture `star_store`, and the program in the wheel."""

from __future__ import annotations

import base64
import hashlib
import importlib.metadata
import os
import pickle
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from times import wait_until

import starstore
from starstore import server
from starstore.server import serve

# `serve()` reads no variable, so its servers have the default lease.
pytestmark = pytest.mark.timed

IS_INSTALLED = any(Path(starstore.__file__).parents[1].glob("starstore-*.dist-info"))


def status(pid: int) -> list[str]:
    """Returns a process's state, its parent's id, and so on."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def has_ended(pid: int) -> bool:
    try:
        return status(pid)[0] == "Z" and len(os.listdir(f"/proc/{pid}/task")) == 1
    except (FileNotFoundError, ProcessLookupError):
        return True


def processes_of(temporary: Path) -> tuple[int, int]:
    """Returns the ids of the server that has this temporary directory, and of its supervisor."""
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if bytes(temporary / "config.toml") in file.read_bytes():
                return int(file.parent.name), int(status(int(file.parent.name))[1])
    raise AssertionError(f"no server uses {temporary}")


@contextmanager
def caller(program: str, directory: Path | None = None) -> Iterator[tuple[subprocess.Popen[str], Path]]:
    """Runs a program that has a `store` and calls `ready()`. Yields it and its temporary directory after that call."""
    start = (
        f"import os, sys, time, starstore\nstore = starstore.serve({directory and str(directory)!r})\n"
        "store['key'] = b'value'\nready = lambda: print(store.log_file.parent, flush=True)\n"
    )
    command = [sys.executable, "-c", start + program]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, start_new_session=True) as process:
        assert process.stdout is not None
        try:
            line = process.stdout.readline().strip()
            assert line
            yield process, Path(line)
        finally:
            process.kill()


def test_a_temporary_store_is_private_and_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "config.toml").write_text("not a configuration")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STAR_CONFIG", str(tmp_path / "config.toml"))
    monkeypatch.setenv("STAR_LIMITS__KEY_BYTES_MAX", "1")
    with ThreadPoolExecutor(2) as threads:
        store, other = threads.map(lambda _: serve(), range(2))
    with store, other:
        store["key"] = b"x" * 10_000
        assert store["key"].in_place and "key" not in other
        assert store.address.startswith("127.0.0.1:")
        with pickle.loads(pickle.dumps(store)) as copy:
            assert type(copy) is starstore.Client and len(copy["key"]) == 10_000
        store["key"] = b"still served"
        temporary = store.log_file.parent
        processes = processes_of(temporary)
        assert not (temporary / "journal").exists()
    store.close()
    assert not temporary.exists() and all(map(has_ended, processes))
    assert os.listdir(tmp_path) == ["config.toml"]


def test_a_new_store_can_be_watched_and_read_in_place() -> None:
    with serve() as store:
        changes = store.watch()
        store["k"] = bytes(1 << 20)
        assert next(changes).key == "k" and store["k"].in_place


def test_a_durable_store_has_one_user_and_survives_a_kill(tmp_path: Path) -> None:
    directory = tmp_path / 'new "ü' / "data"
    with caller("ready(); input()", directory), pytest.raises(starstore.StarError, match="in use by another call"):
        serve(directory)
    with serve(directory) as store:
        assert bytes(store["key"]) == b"value"


def test_the_data_of_a_larger_cluster_is_refused(tmp_path: Path) -> None:
    (tmp_path / "control" / "star" / "b").mkdir(parents=True)
    with pytest.raises(starstore.StarError, match="another cluster"):
        serve(tmp_path)
    assert os.listdir(tmp_path) == ["control"]


def test_a_killed_caller_leaves_nothing_while_its_fork_lives() -> None:
    program = "if os.fork() == 0:\n    ready(); input(); print('alive', flush=True); os._exit(0)\ntime.sleep(600)"
    with caller(program) as (process, temporary):
        processes = processes_of(temporary)
        process.kill()
        wait_until(lambda: not temporary.exists() and all(map(has_ended, processes)))
        assert process.communicate("\n")[0] == "alive\n"


def test_ctrl_c_and_forks_do_not_stop_the_server_but_the_exit_does() -> None:
    program = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)
for end in (store.close, lambda: None):
    if os.fork() == 0:
        end()
        sys.exit()
    os.wait()
try:
    ready()
    while True:
        time.sleep(0.01)
except KeyboardInterrupt:
    time.sleep(0.3)
    print(store.set('key', b'again') > 0)
"""
    with caller(program) as (process, temporary):
        processes = processes_of(temporary)
        os.killpg(process.pid, signal.SIGINT)
        assert process.communicate()[0] == "True\n"
        assert not temporary.exists() and all(map(has_ended, processes))


def test_the_next_call_cleans_up_after_a_killed_supervisor() -> None:
    with caller("ready(); input()") as (_, temporary):
        star, supervisor = processes_of(temporary)
        os.kill(supervisor, signal.SIGKILL)
        wait_until(lambda: has_ended(star))
    serve().close()
    assert not temporary.exists()


def test_a_stalled_server_keeps_its_objects() -> None:
    with serve() as store:
        store["key"] = b"value"
        star, _ = processes_of(store.log_file.parent)
        os.kill(star, signal.SIGSTOP)
        time.sleep(1.5)  # Longer than its lease.
        os.kill(star, signal.SIGCONT)
        store["other"] = b""
        assert bytes(store["key"]) == b"value"


def test_a_failed_start_says_why(tmp_path: Path) -> None:
    with pytest.raises(starstore.StarError, match=r"(?s)exited with code 2.*cluster\.stars"):
        serve(settings={"cluster.stars": 0})
    with pytest.raises(starstore.StarError, match="did not start within"):
        serve(timeout=0.01)
    (tmp_path / "file").touch()
    with pytest.raises(starstore.StarError, match="File exists"):
        serve(tmp_path / "file")
    with pytest.raises(ValueError, match="cluster.listen"):
        serve(settings={"cluster.listen": "127.0.0.1"})
    with pytest.raises(ValueError, match="empty"):
        serve("")


def test_without_a_bundled_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "__file__", str(tmp_path / "starstore" / "server.py"))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("STAR_PROGRAM", raising=False)
    with pytest.raises(starstore.StarError, match="set STAR_PROGRAM"):
        serve()
    for name in ("star", "named"):
        (tmp_path / name).touch(0o755)
    assert server._find_program() == str(tmp_path / "star")
    monkeypatch.setenv("STAR_PROGRAM", str(tmp_path / "named"))
    assert server._find_program() == str(tmp_path / "named")


@pytest.mark.skipif(not IS_INSTALLED, reason="needs the installed wheel")
def test_the_wheel_brings_the_program(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("STAR_PROGRAM", raising=False)
    monkeypatch.setenv("PATH", "")
    command = Path(sys.executable).with_name("star")
    assert command.samefile(server._find_program())
    assert importlib.metadata.version("starstore") in subprocess.check_output([command, "--version"], text=True)
    (recorded,) = (file.hash for file in importlib.metadata.files("starstore") or [] if file.name == "star")
    digest = base64.urlsafe_b64encode(hashlib.sha256(command.read_bytes()).digest()).rstrip(b"=")
    assert recorded is not None and recorded.value == digest.decode()
