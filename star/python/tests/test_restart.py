"""Tests that idle workers unmap the store of a server that has stopped."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

from conftest import Cluster, wait_until_local
from times import TIMEOUT

VALUE = bytes(range(256)) * 4096


def uses_store(pid: int, directory: Path) -> bool:
    """Returns whether a process maps a store of the cluster in this directory."""
    return f"{directory}/store" in Path(f"/proc/{pid}/maps").read_text()


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_workers_unmap_a_retired_store_without_a_further_call(tmp_path: Path) -> None:
    cluster = Cluster(1, (), tmp_path)
    children = []

    def fork(work: Callable[[], object]) -> int:
        """Forks a worker that sleeps after its work, and returns when that is done."""
        reading, writing = os.pipe()
        if (pid := os.fork()) == 0:
            try:
                work()
                os.write(writing, b".")
                time.sleep(TIMEOUT)
            finally:
                os._exit(1)
        children.append(pid)
        os.close(writing)
        assert os.read(reading, 1) == b"."
        os.close(reading)
        return pid

    try:
        store = cluster.connect()
        store.set("k", VALUE)
        wait_until_local(store, "k")
        idle = [fork(lambda: None), fork(lambda: store.get("k"))]
        held = [store.get("k")]
        assert held[0] is not None and held[0].in_place

        def check_and_drop(*_: object) -> None:
            if bytes(held.pop() or b"") != VALUE:
                os._exit(1)

        holder = fork(lambda: signal.signal(signal.SIGUSR1, check_and_drop))
        assert all(uses_store(pid, tmp_path) for pid in [*idle, holder])
        cluster.stop()
        wait_until(lambda: not any(uses_store(pid, tmp_path) for pid in idle))
        assert uses_store(holder, tmp_path) and bytes(held.pop() or b"") == VALUE
        wait_until(lambda: not uses_store(os.getpid(), tmp_path))
        os.kill(holder, signal.SIGUSR1)
        wait_until(lambda: not uses_store(holder, tmp_path))
        assert all(os.waitpid(pid, os.WNOHANG) == (0, 0) for pid in children)
    finally:
        cluster.stop()
        for pid in children:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
