"""Test fixtures that start real servers with `star up`."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from ports import free_ports
from times import TIMEOUT

import starstore

#: The program `star`.
STAR = os.environ.get("STAR_PROGRAM", "star")
# The tests' servers must not read the configuration of this user or machine.
os.environ.update(STAR_CONFIG="", TEST_STAR_SYSTEM_CONFIG="")


class Cluster:
    """Servers on this machine."""

    def __init__(self, servers: int, settings: tuple[str, ...], directory: Path, *flags: str, port: int = 0) -> None:
        self.port = port = port or free_ports(servers)
        options = ["--servers", str(servers), "--base-port", str(port), *flags]
        options += [] if "--data" in flags else ["--temporary"]
        settings = (f"store.directory={directory}/store", f"service.directory={directory}/service", *settings)
        changed = [word for setting in settings for word in ("--set", setting)]
        self.addresses = [f"127.0.0.1:{port + number}" for number in range(servers)]
        log = (directory / "log").open("w")
        self.process = subprocess.Popen(
            [STAR, "up", "--json", *options, *changed], stdout=subprocess.PIPE, stderr=log, text=True, cwd=directory
        )
        assert self.process.stdout is not None
        # `star up` prints its first line when all servers are ready.
        ready = json.loads(self.process.stdout.readline() or "{}")
        if not ready.get("ready"):
            raise RuntimeError(f"the servers failed to start: {ready} " + (directory / "log").read_text())
        self.pids: list[int] = [server["pid"] for server in ready["servers"]]

    def connect(self, timeout: float = TIMEOUT) -> starstore.Client:
        """Connects a client that waits as long as the test."""
        return starstore.connect(*self.addresses, timeout=timeout)

    def stop(self) -> None:
        """Stops all servers."""
        self.process.terminate()
        self.process.wait()


@contextmanager
def running(servers: int, *settings: str) -> Iterator[Cluster]:
    """Runs a cluster for the duration of a `with` block."""
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(servers, settings, Path(directory))
        try:
            yield cluster
        finally:
            cluster.stop()


def wait_until_local(store: starstore.Client, key: str) -> None:
    """Waits until the local server has applied the last write of a key, which may be after its acknowledgment."""
    while not store.try_get(key)[0]:
        time.sleep(0.001)


def mapped_file(address: int) -> tuple[int, int] | None:
    """Returns the inode and the offset that an address maps, or `None` for memory that this process allocated."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, _, offset, _, inode = line.split()[:5]
        start, end = (int(number, 16) for number in addresses.split("-"))
        if start <= address < end and inode != "0":
            return int(inode), int(offset, 16) + address - start
    return None


@pytest.fixture(autouse=True)
def cache_directory(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The default cache of each test, which must not be this user's."""
    with tempfile.TemporaryDirectory() as directory:
        monkeypatch.setenv("STAR_CACHE_DIR", directory)
        monkeypatch.delenv("STAR_CACHE_SIZE", raising=False)
        yield Path(directory)


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    """Three servers that all tests share. Each test has keys of its own."""
    with running(3) as cluster:
        yield cluster


@pytest.fixture
def store(cluster: Cluster) -> starstore.Client:
    """A client of the shared cluster."""
    return cluster.connect()
