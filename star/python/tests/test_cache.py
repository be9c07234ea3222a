"""Tests the cache on a worker's machine: what it fetches, what it evicts, and what it survives."""

from __future__ import annotations

import asyncio
import json
import os
import pickle
import re
import signal
import stat
import subprocess
import sys
import time
import urllib.request
import zlib
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from conftest import STAR, Cluster, mapped_file, running
from ports import free_ports
from test_keys import Closed
from times import TIMEOUT

import starstore
import starstore.aio

MIB = 1 << 20
#: Larger objects have chunks.
CHUNKS = "limits.value_bytes_max=1MiB"
#: The head of an object without chunks includes this many of its bytes.
HEAD_BYTES = 64 << 10
#: Connects, waits for the end of stdin, reads a key twice, and describes the results.
READER = """
import json, sys, warnings, zlib
import starstore
store = starstore.connect(sys.argv[1], transport="tcp", cache=True, timeout=float(sys.argv[3]))
print("connected", flush=True)
sys.stdin.read()
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always")
    reads = [store[sys.argv[2]] for _ in range(2)]
results = [[zlib.crc32(memoryview(read)), read.cached] for read in reads]
print(json.dumps({"reads": results, "warnings": [warning.category.__name__ for warning in caught]}))
"""


class Server:
    """A server whose metrics the tests read."""

    def __init__(self, cluster: Cluster, admin_port: int) -> None:
        self.address = cluster.addresses[0]
        self.writer = cluster.connect()
        self.metrics_url = f"http://127.0.0.1:{admin_port}/metrics"

    def write(self, key: str, size: int) -> bytes:
        self.writer[key] = value = os.urandom(size)
        return value

    def connect(self, cache: starstore.Cache | Path | bool = True) -> starstore.Client:
        return starstore.connect(self.address, transport="tcp", cache=cache, timeout=TIMEOUT)

    def totals(self) -> Counter[str]:
        with urllib.request.urlopen(self.metrics_url) as response:
            text = response.read().decode()
        totals: Counter[str] = Counter()
        for name, op, number in re.findall(r'^star_(requests|\w+_bytes)_total{.*op="(\w+)".*} (\d+)', text, re.M):
            # Monitoring itself causes these two.
            if op not in ("status", "list"):
                totals[name] += int(number)
        return totals

    @contextmanager
    def traffic(self) -> Iterator[Counter[str]]:
        """Yields a counter that has the block's `requests` and `sent_bytes` at its end."""
        before = self.totals()
        traffic: Counter[str] = Counter()
        yield traffic
        traffic.update(self.totals() - before)

    @contextmanager
    def reader(self, key: str, *wrapper: str, timeout: float = TIMEOUT) -> Iterator[subprocess.Popen[str]]:
        """Runs `READER`, which has connected when the block begins."""
        command = [*wrapper, sys.executable, "-c", READER, self.address, key, str(timeout)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout and process.stdout.readline() == "connected\n"
                yield process
            finally:
                process.kill()

    def star(self, *words: str | Path) -> subprocess.CompletedProcess[bytes]:
        flags = ["--connect", self.address, "--transport", "tcp", "--timeout", f"{TIMEOUT}s", "--cache"]
        return subprocess.run([STAR, *words, *flags], capture_output=True, check=True)


def begin(reader: subprocess.Popen[str]) -> None:
    assert reader.stdin
    reader.stdin.close()


def assert_reads(reader: subprocess.Popen[str], value: bytes, *, cached: bool) -> None:
    begin(reader)
    assert reader.stdout and reader.wait() == 0
    expected = {"reads": [[zlib.crc32(value), cached]] * 2, "warnings": [] if cached else ["RuntimeWarning"]}
    assert json.loads(reader.stdout.read()) == expected


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    port = free_ports(1)
    with running(1, CHUNKS, f"admin.listen=127.0.0.1:{port}") as cluster:
        yield Server(cluster, port)


@pytest.fixture(autouse=True)
def own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """This user's part of the default cache, which is new for each test."""
    monkeypatch.setenv("STAR_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("STAR_CACHE_SIZE", "64 MiB")
    return tmp_path / "cache" / f"user-{os.geteuid()}"


def files(directory: Path) -> list[Path]:
    return list(directory.glob("*"))


@pytest.mark.parametrize(("size", "sent_bytes"), [(MIB, HEAD_BYTES), (3 * MIB + 5, 0)], ids=["one value", "chunks"])
def test_a_repeated_read_takes_one_request_and_sees_every_change(
    server: Server, own: Path, size: int, sent_bytes: int
) -> None:
    store = server.connect()
    value = server.write("changing", size)
    assert store["changing"] == value
    with server.traffic() as traffic:
        found = store["changing"]
    assert traffic["requests"] == 1 and traffic["sent_bytes"] == sent_bytes
    assert found == value and found.cached and found.in_place
    [entry] = files(own / "objects")
    assert mapped_file(np.frombuffer(found, np.uint8).ctypes.data) == (entry.stat().st_ino, 0)

    value = server.write("changing", size)
    assert store["changing"] == value and store["changing"].version > found.version
    del server.writer["changing"]
    assert store.get("changing") is None
    value = server.write("changing", size)
    assert store["changing"] == value


def test_overwrites_never_fail_the_read_of_an_object_without_chunks(server: Server) -> None:
    store = server.connect()
    server.writer["busy"] = bytes(100_000)
    with ThreadPoolExecutor() as pool:
        reads = pool.submit(lambda: all(len(set(bytes(store["busy"]))) == 1 for _ in range(30)))

        def overwrite(byte: bytes) -> None:
            while not reads.done():
                server.writer["busy"] = byte * 100_000

        list(pool.map(overwrite, [b"a", b"b"]))
    assert reads.result()


def test_a_file_that_is_mapped_during_a_clear_stays_in_the_cache(server: Server) -> None:
    store = server.connect()
    cache = starstore.Cache()
    values = {key: server.write(key, 70_000) for key in (f"many/{number}" for number in range(60))}
    assert all(store[key].cached for key in values)
    with ThreadPoolExecutor() as pool:
        cleared = pool.submit(cache.clear)
        held = {key: store[key] for key in values}
        cleared.result()
    assert all(held[key] == value for key, value in values.items())
    assert cache.usage()["files_in_use"] == len(held)


def test_small_objects_and_a_local_store_bypass_the_cache(server: Server) -> None:
    value = server.write("small", HEAD_BYTES)
    found = server.connect()["small"]
    assert found == value and not found.cached
    server.write("local", MIB)
    found = starstore.connect(server.address, cache=True, timeout=TIMEOUT)["local"]
    assert found.in_place and not found.cached
    assert not server.connect(False)["local"].in_place
    assert starstore.Cache().usage()["files"] == 0


def test_several_processes_fetch_an_object_once(server: Server) -> None:
    value = server.write("shared", 16 * MIB)
    with server.reader("shared") as one, server.reader("shared") as two, server.reader("shared") as three:
        with server.traffic() as traffic:
            for reader in (one, two, three):
                begin(reader)
            for reader in (one, two, three):
                assert_reads(reader, value, cached=True)
        assert len(value) <= traffic["sent_bytes"] < len(value) + 4096


def test_a_mapped_object_and_its_draft_never_change(server: Server) -> None:
    cache = starstore.Cache(size=5 * MIB)
    store = server.connect(cache)
    values = {key: server.write(key, 2 * MIB) for key in ("held", "drafted")}
    found = store["held"]
    draft = memoryview(store["drafted"].draft())
    draft[:5] = b"draft"
    assert found.cached and store["drafted"] == values["drafted"]

    def disturb() -> None:
        for key in (*values, "other"):
            value = server.write(key, MIB)
            assert store[key] == value and store[key].cached
        assert cache.clear()["bytes_in_use"] == 4 * MIB

    disturb()
    reading, writing = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            os.close(writing)
            os.read(reading, 1)
            os._exit(0 if found == values["held"] and draft == b"draft" + values["drafted"][5:] else 1)
        finally:
            os._exit(2)
    try:
        assert found == values["held"] and draft == b"draft" + values["drafted"][5:]
        del found, draft
        disturb()
    finally:
        os.close(reading)
        os.close(writing)
        assert os.waitpid(pid, 0)[1] == 0
    assert cache.clear()["files"] == 0


def test_the_least_recently_used_object_is_evicted_first(server: Server, own: Path) -> None:
    store = server.connect(starstore.Cache(size=3 * MIB))
    values = {key: server.write(key, MIB) for key in "abcde"}
    for key, expected in zip("abcadceb", ["a", "ab", "abc", "abc", "acd", "acd", "cde", "bce"], strict=True):
        # File times are only as fine as the kernel's tick.
        time.sleep(0.02)
        assert store[key] == values[key]
        assert [path.stat().st_size for path in own.glob("*/*")] == [MIB] * len(expected)
        # A plain read of the file would count as a use.
        descriptors = [os.open(path, os.O_RDONLY | os.O_NOATIME) for path in files(own / "objects")]
        starts = {os.read(descriptor, 16) for descriptor in descriptors}
        for descriptor in descriptors:
            os.close(descriptor)
        assert starts == {values[name][:16] for name in expected}, key


@pytest.mark.parametrize("fault", ["limit", "full", "read-only", "foreign", "file size"])
def test_reads_work_with_one_warning_if_the_cache_is_unusable(server: Server, own: Path, fault: str) -> None:
    value = server.write("unusable", 3 * MIB)
    own.parent.mkdir()
    if fault == "foreign":
        if os.geteuid() != 0:
            pytest.skip("chown needs root")
        own.mkdir(0o700)
        os.chown(own, 65534, 65534)
    mount = 'mount -t tmpfs -o "$0" none "$STAR_CACHE_DIR" && exec "$@"'
    on_tmpfs = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount]
    wrappers = {
        "limit": ["env", "STAR_CACHE_SIZE=2MiB"],
        "full": [*on_tmpfs, "size=2m"],
        "read-only": [*on_tmpfs, "ro"],
        "foreign": [],
        "file size": ["prlimit", f"--fsize={MIB}"],
    }
    with server.reader("unusable", *wrappers[fault]) as reader:
        assert_reads(reader, value, cached=False)
    assert not [path for path in own.rglob("*") if path.is_file() and (fault == "foreign" or path.stat().st_size)]


@contextmanager
def stopped_download(server: Server, own: Path, key: str, value: bytes) -> Iterator[subprocess.Popen[str]]:
    """Yields a reader that is stopped after it has written the first bytes of `value`."""

    def has_begun() -> bool:
        try:
            with files(own / "downloads")[0].open("rb") as file:
                return file.read(16) == value[:16]
        except (IndexError, FileNotFoundError):
            return False

    while True:
        with server.reader(key) as reader:
            begin(reader)
            while not has_begun() and reader.poll() is None:
                pass
            if reader.returncode is None:
                os.kill(reader.pid, signal.SIGSTOP)
                os.waitid(os.P_PID, reader.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
                if has_begun():
                    yield reader
                    return
        # The download was faster than this process.
        assert files(own / "objects")
        starstore.Cache().clear()


def test_a_killed_download_is_not_used_and_its_space_returns(server: Server, own: Path) -> None:
    value = server.write("killed", 24 * MIB)
    other = server.write("after a kill", 8 * MIB)
    cache = starstore.Cache(size=30 * MIB)
    for key, expected in (("killed", value), ("after a kill", other)):
        with stopped_download(server, own, "killed", value):
            assert not files(own / "objects")
        found = server.connect(cache)[key]
        assert found == expected and found.cached
        assert sum(path.stat().st_size for path in own.glob("*/*")) == len(expected)
        del found
        cache.clear()


@pytest.mark.soak
def test_a_stopped_download_is_taken_over(server: Server, own: Path) -> None:
    value = server.write("stopped", 24 * MIB)
    with stopped_download(server, own, "stopped", value) as stopped:
        with server.reader("stopped", timeout=10) as second:
            assert_reads(second, value, cached=True)
        held = server.connect()["stopped"]
        stopped.send_signal(signal.SIGCONT)
        assert stopped.stdout and json.loads(stopped.stdout.read())["reads"][0][0] == zlib.crc32(value)
    assert held == value and len(list(own.glob("*/*"))) == 1


@pytest.mark.parametrize("damage", ["truncated", "overwritten", "deleted with its directory"])
def test_a_changed_entry_is_fetched_again(server: Server, own: Path, damage: str) -> None:
    store = server.connect()
    value = server.write("damaged", 2 * MIB)
    assert store["damaged"].cached
    [entry] = files(own / "objects")
    entry.chmod(0o600)
    if damage == "truncated":
        os.truncate(entry, MIB)
    elif damage == "overwritten":
        with entry.open("r+b") as file:
            file.write(bytes(100))
    else:
        subprocess.run(["rm", "-r", own.parent], check=True)
    found = store["damaged"]
    assert found == value and found.cached


def test_a_recreated_cluster_never_matches_old_entries(tmp_path: Path) -> None:
    port = free_ports(1)
    stores: list[starstore.Client] = []
    versions = []
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        cluster = Cluster(1, (CHUNKS,), tmp_path / name, port=port)
        try:
            values = {"one value": os.urandom(MIB // 2), "chunks": os.urandom(2 * MIB)}
            writer = cluster.connect()
            versions.append([writer.set(key, value) for key, value in values.items()])
            stores.append(starstore.connect(*cluster.addresses, transport="tcp", cache=True, timeout=TIMEOUT))
            # The first of these clients was connected to the first cluster.
            for store in stores:
                for key, value in values.items():
                    assert store[key] == value and store[key].cached
        finally:
            cluster.stop()
    assert versions[0] == versions[1]


def test_a_cached_object_still_needs_the_right_to_read_it(tmp_path: Path) -> None:
    closed = Closed(tmp_path)
    closed.keys("init")
    with running(1, closed.folder) as cluster:
        closed.address = cluster.addresses[0]
        owner, other = (
            starstore.connect(key_file=closed.add(name, "--write", f"{name}/"), cache=True, timeout=TIMEOUT)
            for name in ("owner", "other")
        )
        owner["owner/k"] = os.urandom(MIB)
        assert owner["owner/k"].cached
        with pytest.raises(starstore.AccessDeniedError, match="may not"):
            other["owner/k"]
        with pytest.raises(starstore.AccessDeniedError, match="may not"):
            other.read("owner/k")
        closed.keys("revoke", "owner")
        with pytest.raises(starstore.AccessDeniedError, match="revoked"):
            owner["owner/k"]


def test_files_are_private_and_read_only_and_clear_deletes_no_others(server: Server, own: Path) -> None:
    server.write("modes", MIB)
    umask = os.umask(0)
    try:
        assert server.connect()["modes"].cached
    finally:
        os.umask(umask)
    [entry] = files(own / "objects")
    assert [stat.S_IMODE(path.stat().st_mode) for path in (own, entry)] == [0o700, 0o400]
    others = [own.parent / "notes", own.parent / "objects" / entry.name, own.parent / "user-65533/objects" / entry.name]
    for path in others:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("mine")
    assert starstore.Cache().clear()["files"] == 0 and not entry.exists()
    assert [path.read_text() for path in others] == ["mine"] * 3


def test_pickled_and_asyncio_clients_use_the_same_cache(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    array = np.arange(MIB)
    server.writer.set_array("array", array)
    monkeypatch.chdir(tmp_path)
    store = server.connect(Path("relative"))
    monkeypatch.chdir("/")
    assert np.array_equal(store.get_array("array"), array)
    cache = starstore.Cache(tmp_path / "relative", size="20 MiB")
    assert pickle.loads(pickle.dumps(cache)).usage()["bytes_max"] == 20 * MIB

    async def read() -> Any:  # noqa: ANN401
        async with await starstore.aio.connect(server.address, transport="tcp", cache=cache, timeout=TIMEOUT) as store:
            return await asyncio.gather(store.get_array("array"), store.get_array("array"))

    with server.traffic() as traffic:
        arrays = [pickle.loads(pickle.dumps(store)).get_array("array"), *asyncio.run(read())]
    assert traffic["sent_bytes"] < 4096 and all(np.array_equal(found, array) for found in arrays)
    assert cache.usage()["files_in_use"] == 1
    del arrays
    assert cache.clear()["files"] == 0
    with server.traffic() as traffic:
        assert all(np.array_equal(found, array) for found in asyncio.run(read()))
    assert array.nbytes < traffic["sent_bytes"] < array.nbytes + 4096


def star_cache(*words: str) -> str:
    return subprocess.run([STAR, "cache", *words], capture_output=True, text=True, check=True).stdout


def test_the_command_line_shares_shows_and_clears_the_cache(
    server: Server, own: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = server.write("command/a", 2 * MIB)
    other = server.write("command/b", 3 * MIB)
    assert server.star("get", "command/a").stdout == value
    with server.traffic() as traffic:
        held = server.connect()["command/a"]
        assert server.star("get", "command/a", "--range", "5-9").stdout == value[5:10]
        server.star("sync", "star://command", tmp_path / "copy")
    assert len(other) <= traffic["sent_bytes"] < len(other) + 4096
    assert [(tmp_path / "copy" / name).read_bytes() for name in "ab"] == [value, other]

    usage = {"files": 2, "bytes": 5 * MIB, "files_in_use": 1, "bytes_in_use": 2 * MIB, "bytes_max": 64 * MIB}
    assert json.loads(star_cache("--json")) == {"status": "OK", "directory": str(own.parent), **usage}
    assert "2 files" in star_cache("show")
    assert "except for what is in use: 1 file" in star_cache("clear") and held == value
    del held
    assert star_cache("clear") == f"cleared {own.parent}\n"

    monkeypatch.setenv("STAR_CACHE_SIZE", "1KiB")
    assert server.star("cp", "-r", "star://command", tmp_path / "uncached").stderr.count(b"warning: ") == 1
    assert (tmp_path / "uncached/a").read_bytes() == value
    monkeypatch.setenv("STAR_CACHE_SIZE", "much")
    refused = subprocess.run([STAR, "cache"], capture_output=True, text=True)
    assert refused.returncode == 2 and "STAR_CACHE_SIZE" in refused.stderr


def test_a_mapped_file_is_in_use_on_overlayfs(server: Server, tmp_path: Path) -> None:
    server.write("overlay", 3 * MIB)
    mount = """mount -t tmpfs none "$0" && cd "$0" && mkdir lower upper work cache &&
        mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work none cache && exec "$@" """
    program = f"""
import starstore
cache = starstore.Cache("cache")
held = starstore.connect({server.address!r}, transport="tcp", cache=cache, timeout={TIMEOUT})["overlay"]
assert held.cached and cache.clear()["files_in_use"] == 1
del held
assert cache.clear()["files"] == 0
"""
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, str(tmp_path), sys.executable, "-c", program]
    subprocess.run(command, check=True, timeout=TIMEOUT)
