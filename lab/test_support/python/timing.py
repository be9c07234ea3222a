"""The pytest plugin that sets each test's lease, and ends a test that has run out of time."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest
from crashes import watch
from times import LEASE_VARIABLE, LONG_LEASE_MS, OutOfTime

#: Seconds after which a cleanup that hangs is interrupted too.
CLEANUP_SECONDS = 30


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    if item.get_closest_marker("timed") or item.get_closest_marker("soak"):
        os.environ.pop(LEASE_VARIABLE, None)
    else:
        os.environ[LEASE_VARIABLE] = str(LONG_LEASE_MS)
    name = f"{item.path}::{item.nodeid.partition('::')[2]}"
    item.user_properties.append(("test", name))
    with pytest.MonkeyPatch.context() as patch:
        watch(patch)
        return (yield)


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
