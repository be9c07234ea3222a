"""Finds the crashes among a test's processes. A crash often shows only as a wait that never ends."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import threading
from concurrent.futures import Future
from contextlib import suppress
from multiprocessing.pool import Pool
from pathlib import Path
from typing import Any

import pytest

#: What the log of a crashed server has, or that of the program that started it.
LOGGED_CRASHES = ("panicked", "internal error", " exited (")
#: What a Python or Rust program prints when it crashes.
CRASH_WORDS = ("Traceback (", "panicked at ")
#: The return codes of a process that has crashed. 101 is a panic in Rust.
CRASH_CODES = (101, -signal.SIGABRT, -signal.SIGBUS, -signal.SIGILL, -signal.SIGSEGV)


def report(what: str) -> None:
    """Prints a crash at once, where a later search would not find it. Only a failed test shows that output."""
    os.write(2, f"\ncrashed: {what:.300}\n".encode(errors="replace"))


def report_error(where: str, error: BaseException | None) -> None:
    if error is not None and not str(error).startswith("out of time: "):
        report(f"{where} raised {error!r}")


def watch(patch: pytest.MonkeyPatch) -> None:
    """Reports each failed thread or task, and each crash whose status a test collects, also if it is expected."""
    set_exception = Future.set_exception
    excepthook = threading.excepthook
    create_task = asyncio.BaseEventLoop.create_task
    waitpid = os.waitpid
    poll = subprocess.Popen.poll
    communicate = subprocess.Popen.communicate
    start_pool = Pool.__init__

    def report_future(future: Future[Any], exception: BaseException | None) -> None:
        report_error("a thread", exception)
        set_exception(future, exception)

    def report_thread(failure: threading.ExceptHookArgs) -> None:
        report_error("a thread", failure.exc_value)
        excepthook(failure)

    def report_task(task: asyncio.Task[Any]) -> None:
        if not task.cancelled():
            report_error("a task", task.exception())

    def create_reported_task(*arguments: Any, **options: Any) -> asyncio.Task[Any]:  # noqa: ANN401
        task: asyncio.Task[Any] = create_task(*arguments, **options)
        task.add_done_callback(report_task)
        return task

    def report_wait(pid: int, options: int) -> tuple[int, int]:
        ended, status = waitpid(pid, options)
        if not os.WIFSTOPPED(status) and os.waitstatus_to_exitcode(status) in CRASH_CODES:
            report(f"process {ended} ended with wait status {status}")
        return ended, status

    def report_poll(process: subprocess.Popen[Any]) -> int | None:
        was_running = process.returncode is None
        code = poll(process)
        # Nothing waited for this process, so any error is unexpected.
        if was_running and code and (code > 0 or code in CRASH_CODES):
            report(f"{process.args!r:.200} ended with {code}")
        return code

    def report_output(process: subprocess.Popen[Any], *arguments: Any, **options: Any) -> tuple[Any, Any]:  # noqa: ANN401
        outputs = communicate(process, *arguments, **options)
        for output in filter(None, outputs):
            words = CRASH_WORDS if isinstance(output, str) else [word.encode() for word in CRASH_WORDS]
            if process.returncode and any(word in output for word in words):
                report(f"{process.args!r:.100} printed {output[-150:]!r}")
        return outputs

    def report_pool(*arguments: Any, **options: Any) -> None:  # noqa: ANN401
        report("perhaps a worker, since multiprocessing.Pool does not show their errors")
        start_pool(*arguments, **options)

    patch.setattr(Pool, "__init__", report_pool)
    patch.setattr(subprocess.Popen, "communicate", report_output)
    patch.setattr(Future, "set_exception", report_future)
    patch.setattr(threading, "excepthook", report_thread)
    patch.setattr(asyncio.BaseEventLoop, "create_task", create_reported_task)
    patch.setattr(os, "waitpid", report_wait)
    patch.setattr(subprocess.Popen, "poll", report_poll)


def descendants() -> dict[Path, list[str]]:
    """Returns the directory in /proc of each process below this one, with the fields of its `stat` after the name."""
    others = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            others[process] = (process / "stat").read_text().rpartition(")")[2].split()
    found: dict[Path, list[str]] = {}
    parents = {str(os.getpid())}
    while children := {process: fields for process, fields in others.items() if fields and fields[1] in parents}:
        found.update(children)
        parents = {process.name for process in children}
    return found


def find() -> list[str]:
    """Describes each failed process whose status the test has not collected, and each log that reports a crash."""
    crashes = []
    logs = set()
    for process, fields in descendants().items():
        if fields[0] == "Z" and fields[49] != "0":
            crashes.append(f"process {process.name} ended with wait status {fields[49]}")
        with suppress(OSError):
            logs.add(Path(os.readlink(process / "fd/2")))
    # The captured output of the test itself is a deleted file, which the report includes.
    for log in logs:
        with suppress(OSError):
            lines = log.read_text(errors="replace").splitlines() if log.is_file() else []
            crashes += [f"{log}: {line}" for line in lines if any(words in line for words in LOGGED_CRASHES)][:1]
    return crashes
