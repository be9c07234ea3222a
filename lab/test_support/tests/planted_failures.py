"""Tests that fail in their first run only, each in another way. `test_reruns.py` runs them as the gate would."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from times import wait_until


@pytest.fixture
def is_first_run(request: pytest.FixtureRequest) -> bool:
    """Counts a run in the directory `TEST_STAR_RUNS`, and returns whether it is the test's first."""
    path = Path(os.environ["TEST_STAR_RUNS"]) / request.node.name[len("test_") :]
    is_first = not path.exists()
    with path.open("a") as runs:
        runs.write("run\n")
    return is_first


def test_is_slow_once(is_first_run: bool) -> None:
    wait_until(lambda: not is_first_run, 0.1)


@pytest.mark.timeout(2, func_only=True)
def test_hangs_once(is_first_run: bool) -> None:
    time.sleep(600 * is_first_run)


def test_is_always_slow(is_first_run: bool) -> None:
    wait_until(lambda: False, 0.1)


def test_reads_a_wrong_value_once(is_first_run: bool) -> None:
    assert ("NOT_FOUND" if is_first_run else "value") == "value"


def test_waits_for_a_crashed_server_once(is_first_run: bool) -> None:
    with subprocess.Popen(["sh", "-c", f"exit {101 * is_first_run}"]) as server:
        os.waitid(os.P_PID, server.pid, os.WEXITED | os.WNOWAIT)
        wait_until(lambda: not is_first_run, 0.1)


def test_waits_after_a_logged_panic_once(is_first_run: bool, tmp_path: Path) -> None:
    with (tmp_path / "log").open("w", buffering=1) as log:
        log.write("thread 'server-a' panicked at src/lib.rs:1:1:\n" * is_first_run)
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stderr=log):
            wait_until(lambda: not is_first_run, 0.1)


def test_hangs_after_a_wrong_value_once(is_first_run: bool) -> None:
    try:
        assert not is_first_run
    finally:
        wait_until(lambda: not is_first_run, 0.1)


def read(is_wrong: bool) -> None:
    assert not is_wrong


def test_waits_for_a_failed_thread_once(is_first_run: bool) -> None:
    thread = threading.Thread(target=read, args=[is_first_run])
    thread.start()
    thread.join()
    wait_until(lambda: not is_first_run, 0.1)


def test_waits_for_a_failed_future_once(is_first_run: bool) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(read, is_first_run)
    wait_until(lambda: not is_first_run, 0.1)


def test_waits_after_a_collected_failure_once(is_first_run: bool) -> None:
    server = subprocess.Popen(["sh", "-c", f"exit {is_first_run:d}"])
    while server.poll() is None:
        time.sleep(0.01)
    wait_until(lambda: not is_first_run, 0.1)


def test_polls_with_a_crashing_client_once(is_first_run: bool) -> None:
    script = "ulimit -c 0; kill -ABRT $$" if is_first_run else "true"
    wait_until(lambda: subprocess.run(["sh", "-c", script]).returncode == 0, 0.1)


def test_waits_for_a_failed_child_once(is_first_run: bool) -> None:
    child = multiprocessing.get_context("fork").Process(target=read, args=[is_first_run])
    child.start()
    child.join()
    wait_until(lambda: not is_first_run, 0.1)


def test_waits_for_a_failed_task_once(is_first_run: bool) -> None:
    async def read_later() -> None:
        if is_first_run:
            pytest.fail("this raises no Exception, but a BaseException")

    async def main() -> None:
        task = asyncio.create_task(read_later())
        await asyncio.wait([task])
        wait_until(lambda: not is_first_run, 0.1)
        await task

    asyncio.run(main())


def test_waits_for_a_failed_pool_once(is_first_run: bool) -> None:
    with multiprocessing.get_context("fork").Pool(1) as pool:
        pool.apply_async(read, [is_first_run]).wait()
    wait_until(lambda: not is_first_run, 0.1)


def test_waits_after_a_captured_traceback_once(is_first_run: bool) -> None:
    subprocess.run([sys.executable, "-c", f"assert not {is_first_run}"], capture_output=True)
    wait_until(lambda: not is_first_run, 0.1)


def test_is_slow_in_a_thread_once(is_first_run: bool) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(wait_until, lambda: not is_first_run, 0.1).result()
