"""One server with a memory limit and a disk of its own, and what the kernel shows of its resources."""

from __future__ import annotations

import os
import shutil
import struct
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from deployment import Deployment, request
from loop_disks import mount_disk
from memory_limit import allocated_bytes, heap_bytes, memory_limit
from times import wait_until

#: In a manifest of the index, the tables follow the library's version and three bytes. Each has this many bytes.
LIBRARY_VERSION_END = len(b"\x033.1.10")
TABLE_BYTES = 33
#: The exit code of `star get`.
NOT_FOUND = 3


def levels_of(index: Path) -> int:
    """Returns the number of an index's sorted runs. Each is a level, although the manifest lists several as one."""
    (number,) = struct.unpack_from("<Q", (index / "current").read_bytes())
    manifest = (index / f"v{number}").read_bytes()
    levels = manifest[LIBRARY_VERSION_END + 3]
    assert levels == manifest[LIBRARY_VERSION_END + 1] == 7, "the manifest has another format"
    at = LIBRARY_VERSION_END + 4
    runs = []
    for _ in range(levels):
        runs.append(manifest[at])
        at += 1
        for _ in range(runs[-1]):
            at += 4 + TABLE_BYTES * struct.unpack_from("<I", manifest, at)[0]
    return sum(runs)


class ObservedServer:
    """The server `a`. Its log is appended to the file `log`, or else goes to the test's output."""

    def __init__(self, star: Deployment, memory_bytes: int, disk_bytes: int, settings: str, log: str | None) -> None:
        self.star = star
        self.disk = mount_disk(star, "disk", disk_bytes)
        self.journal = self.disk / "journal/star/a"
        self.limit = star.enter_context(memory_limit(memory_bytes))
        self.redirection = ("sh", "-c", 'exec "$@" 2>> "$0"', log) if log else ()
        star.configure("a", f'{settings}\n[service]\ndirectory = "{self.disk}"')

    @property
    def process(self) -> Path:
        return Path(f"/proc/{self.star.servers['a'].pid}")

    def start(self, seconds_max: float) -> tuple[float, float]:
        """Returns the CPU time and the elapsed time until the server serves."""
        began = time.monotonic()
        if self.limit.group:
            self.star.start("a", wrapper=[*self.redirection, *self.limit.command()])
        else:
            self.star.start("a", *self.limit.command(), wrapper=self.redirection)

        def is_ready() -> bool:
            self.assert_running()
            status, text = request(self.star.admin["a"], "/readyz")
            # On a full disk it is not ready, but serves reads.
            return status == 200 or ("nearly full" in text and self.star.attempt("get", "none").returncode == NOT_FOUND)

        wait_until(is_ready, seconds_max, lambda: "The server is not ready")
        return self.cpu_seconds(), time.monotonic() - began

    def assert_running(self) -> None:
        code = self.star.servers["a"].poll()
        assert code is None, f"the server has ended with {code}; -9 means that it has exceeded its memory limit"

    def cpu_seconds(self) -> float:
        fields = (self.process / "stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def read_of_threads(self, names: tuple[str, ...], file: str) -> Iterator[list[str]]:
        for thread in (self.process / "task").iterdir():
            # A thread may end meanwhile.
            with suppress(FileNotFoundError, ProcessLookupError):
                if (thread / "comm").read_text().startswith(names):
                    yield (thread / file).read_text().split()

    def thread_seconds(self, *names: str) -> float:
        """Returns the CPU time of the threads whose names begin like this."""
        return sum(int(words[0]) for words in self.read_of_threads(names, "schedstat")) / 1e9

    def written_bytes(self, name: str) -> int:
        """Returns what the threads of this name have written."""
        return sum(int(words[words.index("wchar:") + 1]) for words in self.read_of_threads((name,), "io"))

    def memory_bytes(self) -> int:
        """Returns the heap and the store. The page cache takes the rest of the limit."""
        return heap_bytes(int(self.process.name)) + allocated_bytes(
            Path(self.star.environment["STAR_STORE__DIRECTORY"])
        )

    def open_files(self) -> int:
        return len(list((self.process / "fd").iterdir()))

    def free_bytes(self) -> int:
        return shutil.disk_usage(self.disk).free

    def journal_bytes(self) -> Counter[str]:
        """Returns the disk space of the journal's `log`, of its `values`, and of its `index` with the snapshots."""
        kinds = {"values": "values", "index": "index", "star": "index"}
        sums: Counter[str] = Counter()
        for path in self.journal.iterdir():
            kind = kinds.get(path.name.partition("-")[0], "log")
            files = [Path(parent, name) for parent, _, names in os.walk(path) for name in names]
            for file in files or [path]:
                # The server may remove it meanwhile.
                with suppress(FileNotFoundError):
                    sums[kind] += file.stat().st_blocks * 512
        return sums

    def index_levels(self) -> int:
        """Returns the levels of the deepest index."""
        levels = [0]
        for index in self.journal.glob("index-*"):
            # A compaction may replace the manifest meanwhile.
            with suppress(FileNotFoundError):
                levels.append(levels_of(index))
        return max(levels)
