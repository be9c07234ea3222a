"""The times of tests: leases, timeouts and waits. `../src/times.rs` has the same for Rust."""

from __future__ import annotations

import os
import time
from typing import Callable

import crashes

#: The lease of every test that is not about time. No stall of a busy machine ends it.
LONG_LEASE_MS = 5000
#: Servers get that lease from this variable. The plugin `timing` sets it, unless a test is marked `timed` or `soak`.
LEASE_VARIABLE = "STAR_CONTROL__LEASE_TTL_MS"
#: Seconds for clients and deadlines. They outlast the test, so only the harness decides that a test is too slow.
TIMEOUT = 600
#: Seconds for one wait, half of a test's time.
WAIT_SECONDS = 150


class OutOfTime(BaseException):
    """A wait or a test has not ended in time. `scripts/rerun.py` reads the message, which also names crashes.

    It is no `Exception`, so that no retry loop catches it.
    """

    def __init__(self, what: str) -> None:
        super().__init__("\n".join([f"out of time: {what}", *(f"crashed: {crash}" for crash in crashes.find())]))


def wait_until(
    condition: Callable[[], object], seconds: float = WAIT_SECONDS, explain: Callable[[], str] = str
) -> None:
    """Polls until a condition holds. After `seconds` it fails, with the text that `explain` returns."""
    start = poll_start = time.monotonic()
    while not condition():
        waited = time.monotonic() - start
        if waited >= seconds:
            raise OutOfTime(f"waited {seconds} s. {explain()}")
        # A poll often starts a process. The pause is longer, so that polls leave the CPU to the servers.
        time.sleep(min(max(waited / 5, 4 * (time.monotonic() - poll_start), 0.02), 0.4))
        poll_start = time.monotonic()


def assert_timed() -> None:
    """Fails if this test runs beside many others. A test calls this before it depends on a short lease."""
    assert LEASE_VARIABLE not in os.environ, "this test depends on time, so it needs the marker `timed`"
