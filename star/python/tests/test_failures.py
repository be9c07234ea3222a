"""Tests that signals, forks, dead servers and stale arrays cause no crash and no leak."""

from __future__ import annotations

import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from conftest import Cluster, running
from times import TIMEOUT

import starstore
from starstore.client import Transport

SIZE = 4 << 20


@pytest.mark.parametrize("transport", ["auto", "tcp"])
def test_an_array_over_a_sealed_room_cannot_change_the_object(cluster: Cluster, transport: Transport) -> None:
    store = starstore.connect(*cluster.addresses, timeout=TIMEOUT, transport=transport)
    room = store.create("stale/k", SIZE)
    array = np.ndarray(SIZE, np.uint8, buffer=room)
    array[:] = 1
    room.seal()
    del room
    array[:] = 2
    assert array.sum() == 2 * SIZE and store["stale/k"] == b"\1" * SIZE


def test_a_pickled_client_knows_all_servers() -> None:
    with running(3) as cluster:
        store = starstore.connect(cluster.addresses[0], timeout=TIMEOUT)
        store["k"] = b"v"
        os.kill(cluster.pids[0], signal.SIGKILL)
        assert pickle.loads(pickle.dumps(store))["k"] == b"v"


def test_children_that_are_forked_during_writes_hold_no_space() -> None:
    with running(1, "store.capacity_bytes=128 MiB") as cluster:
        store, done, children = cluster.connect(), threading.Event(), []

        def write() -> None:
            while not done.is_set():
                store.set_array("k", np.zeros(SIZE, np.uint8))

        thread = threading.Thread(target=write)
        thread.start()
        try:
            for _ in range(10):
                time.sleep(0.03)
                if (child := os.fork()) == 0:
                    time.sleep(120)
                    os._exit(0)
                children.append(child)
            done.set()
            thread.join()
            del store["k"]
            deadline = time.monotonic() + 30
            while store.capacity()["used_bytes"] >= SIZE:
                assert time.monotonic() < deadline, store.capacity()
                time.sleep(0.1)
        finally:
            done.set()
            for child in children:
                os.kill(child, signal.SIGKILL)
                os.waitpid(child, 0)


def test_a_signal_interrupts_connect() -> None:
    def interrupt(*_: object) -> None:
        raise InterruptedError

    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        before = signal.signal(signal.SIGUSR1, interrupt)
        threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGUSR1)).start()
        try:
            with pytest.raises(InterruptedError):
                starstore.connect(f"127.0.0.1:{unresponsive.getsockname()[1]}", timeout=TIMEOUT)
        finally:
            signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("call", ["store.get('exit/never', wait=60)", "store.watch('exit/').next()", "write()"])
def test_a_program_exits_while_a_daemon_thread_is_in_a_call(cluster: Cluster, call: str) -> None:
    program = f"""
import sys, threading, time, starstore
store = starstore.connect(sys.argv[1], timeout=60)
class SlowExit:
    def __del__(self, sleep=time.sleep):
        sleep(0.4)
sys.modules["slow"] = SlowExit()
def write():
    while True:
        store.set("exiting", bytearray(2 << 20))
threading.Thread(target=lambda: {call}, daemon=True).start()
time.sleep(0.05)
"""
    done = subprocess.run([sys.executable, "-c", program, cluster.addresses[0]], capture_output=True, timeout=TIMEOUT)
    assert (done.returncode, done.stderr) == (0, b"")


def test_the_first_large_read_after_a_restart_is_in_place(tmp_path: Path) -> None:
    """`star up` gives its store another path at each start."""
    flags = ("--data", str(tmp_path / "data"))
    cluster = Cluster(1, (), tmp_path, *flags)
    try:
        store = cluster.connect()
        store["large"] = bytes(70 << 20)
        cluster.stop()
        cluster = Cluster(1, (), tmp_path, *flags, port=cluster.port)
        assert store["large"].in_place
    finally:
        cluster.stop()


def test_an_interrupted_write_releases_its_buffer() -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    value = bytearray(256 << 20)
    with running(1) as cluster:
        store = cluster.connect()
        before = signal.signal(signal.SIGUSR1, interrupt)

        def stall_and_interrupt() -> None:
            observer = cluster.connect()
            while observer.capacity()["used_bytes"] < 8 << 20:
                pass
            os.kill(cluster.pids[0], signal.SIGSTOP)
            os.kill(os.getpid(), signal.SIGUSR1)

        thread = threading.Thread(target=stall_and_interrupt)
        try:
            with pytest.raises(KeyboardInterrupt):
                thread.start()
                store["k"] = value
                time.sleep(60)
            value.append(0)
        finally:
            thread.join()
            os.kill(cluster.pids[0], signal.SIGCONT)
            signal.signal(signal.SIGUSR1, before)


@pytest.mark.timed
def test_a_load_after_a_restart_outlasts_a_lapse_of_the_lease(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The server must refuse requests, as one with peers does. Otherwise the client has no need to wait.
    monkeypatch.setenv("STAR_PLANTED_BUG", "requests_are_not_held")
    (tmp_path / "pause-warm-up").touch()
    size = 256 << 20
    settings, flags = ("control.lease_ttl_ms=1000",), ("--data", str(tmp_path / "data"))

    def is_loaded_in_place(cluster: Cluster) -> bool:
        store, observer = cluster.connect(), cluster.connect()
        assert observer["small"] == b"v"
        before = observer.capacity()["used_bytes"]
        assert before < size // 2, "the object must be on disk"
        with ThreadPoolExecutor(1) as thread:
            read = thread.submit(store.__getitem__, "large")
            while observer.capacity()["used_bytes"] < before + (4 << 20) and not read.done():
                pass
            os.kill(cluster.pids[0], signal.SIGSTOP)
            try:
                while observer.try_get("small")[0]:
                    time.sleep(0.01)
                time.sleep(0.15)
            finally:
                os.kill(cluster.pids[0], signal.SIGCONT)
            assert read.result() == b"\7" * size
            return read.result().in_place

    cluster = Cluster(1, settings, tmp_path, *flags)
    try:
        cluster.connect().set_many({"large": b"\7" * size, "small": b"v"})
        # The client waits 1.3 s for the lease, which a busy machine can exceed. Without that wait, every attempt fails.
        for _ in range(5):
            cluster.stop()
            cluster = Cluster(1, settings, tmp_path, *flags)
            if is_loaded_in_place(cluster):
                return
        pytest.fail("no read from disk ended in place")
    finally:
        cluster.stop()


@pytest.mark.parametrize("call", ["bytes(found)", "pickle.dumps(found, 4)", "found.draft()"])
def test_a_copy_that_does_not_fit_raises_memory_error(call: str) -> None:
    program = f"""
import pickle, resource, starstore
found = starstore.Object(bytes(256 << 20), 1)
used = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (used + (32 << 20), -1))
try:
    {call}
except MemoryError:
    print("refused")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=TIMEOUT)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"refused\n", b"")


def test_set_many_sends_few_batches_to_a_server_that_finishes_none() -> None:
    with running(1) as cluster:
        store = cluster.connect(timeout=5)
        os.kill(cluster.pids[0], signal.SIGSTOP)
        try:
            with pytest.raises(starstore.UnavailableError):
                store.set_many({str(number): b"" for number in range(20_000)})
        finally:
            os.kill(cluster.pids[0], signal.SIGCONT)
        # The server now reads what was sent meanwhile.
        observer, deadline = cluster.connect(), time.monotonic() + TIMEOUT
        while "0" not in observer:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        store["last"] = b""
        assert observer.capacity()["objects"] <= 2 * 1024 + 1
