"""The pytest plugin that sets each test's lease, ends a test that has run out of time, and records each test's time."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest
from crashes import descendants, watch
from times import LEASE_VARIABLE, LONG_LEASE_MS, OutOfTime

#: Seconds after which a cleanup that hangs is interrupted too.
CLEANUP_SECONDS = 30


def cpu_seconds() -> float:
    """Returns the CPU time of this process and of all below it, whether they run or have ended."""
    ticks = sum(int(field) for fields in descendants().values() for field in fields[11:15])
    return sum(os.times()[:4]) + ticks / os.sysconf("SC_CLK_TCK")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    if item.get_closest_marker("timed") or item.get_closest_marker("soak"):
        os.environ.pop(LEASE_VARIABLE, None)
    else:
        os.environ[LEASE_VARIABLE] = str(LONG_LEASE_MS)
    name = f"{item.path}::{item.nodeid.partition('::')[2]}"
    item.user_properties.append(("test", name))
    start = time.monotonic()
    cpu_before = cpu_seconds()
    with pytest.MonkeyPatch.context() as patch:
        watch(patch)
        result = yield
    if path := os.environ.get("TEST_STAR_TIMES"):
        with open(path, "a") as times:
            times.write(f"{cpu_seconds() - cpu_before:.1f}\t{time.monotonic() - start:.1f}\t{item.nodeid}\n")
    return result


@pytest.hookimpl
def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> bool:  # noqa: ANN401
    def expire(*_: object) -> None:
        raise OutOfTime(f"the test has not ended after {settings.timeout} s")

    signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, settings.timeout, CLEANUP_SECONDS)
    return True


@pytest.hookimpl
def pytest_timeout_cancel_timer() -> bool:
    signal.setitimer(signal.ITIMER_REAL, 0)
    return True
