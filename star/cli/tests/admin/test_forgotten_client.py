"""Tests what a Python client reports when its server restarts without a journal, and so forgets all clients."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import starstore
from deployment import Deployment
from times import TIMEOUT, wait_until

VALUE = bytes(10_000)


def has_stopped(pid: int) -> bool:
    """SIGSTOP reaches the threads one after another."""
    try:
        return all("State:\tT" in status.read_text() for status in Path(f"/proc/{pid}/task").glob("*/status"))
    except (FileNotFoundError, ProcessLookupError):
        return False


def unread_bytes(addr: str) -> int:
    """Returns the longest receive queue among the sockets of a server."""
    port = f":{int(addr.rpartition(':')[2]):04X}"
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return max((int(row[4].partition(":")[2], 16) for row in rows if row[1].endswith(port)), default=0)


def test_a_restart_without_a_journal_fails_only_the_write_in_flight(star: Deployment) -> None:
    def restart() -> None:
        star.kill("a")
        star.start("a")
        star.await_ready("a")

    star.configure("a", '[journal]\nsync = "off"')
    star.start("a")
    star.await_ready("a")
    with starstore.connect(star.addrs["a"], timeout=TIMEOUT, transport="tcp") as store, ThreadPoolExecutor() as pool:
        assert store.set("k", b"before") == 1
        restart()
        assert store.set("k", b"after") == 2

        star.pause("a")
        wait_until(lambda: has_stopped(star.servers["a"].pid))
        write = pool.submit(store.set, "k", VALUE)
        wait_until(lambda: unread_bytes(star.addrs["a"]) >= len(VALUE))
        restart()
        with pytest.raises(starstore.UnavailableError, match=r"FORGOTTEN.*read the key"):
            write.result()
        assert store["k"] == b"after" and store.set("k", b"later") == 3
