"""Avoids an abort at the exit of a program that has just read Python files with pyarrow.

pyarrow's threads release such a file after the read has returned. If the interpreter is shutting down by then, the
process aborts: https://github.com/apache/arrow/issues/34314.
"""

from __future__ import annotations

import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

POLL_SECONDS = 0.01
POLLS_MAX = 100


def wait_for_pyarrow() -> None:
    """Releases the GIL until all other threads are idle, for at most about a second."""
    if "pyarrow" not in sys.modules:
        return
    idle_polls = 0
    for _ in range(POLLS_MAX):
        time.sleep(POLL_SECONDS)
        idle_polls = 0 if _is_other_thread_running() else idle_polls + 1
        # The first poll holds the GIL, so a thread that needs it looks idle then.
        if idle_polls == 2:
            return


def _is_other_thread_running() -> bool:
    own = str(threading.get_native_id())
    for task in Path("/proc/self/task").glob("*"):
        with suppress(OSError):
            if task.name != own and (task / "stat").read_bytes().rpartition(b") ")[2][:1] in (b"R", b"D"):
                return True
    return False
