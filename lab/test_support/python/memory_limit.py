"""Runs programs under a memory limit, in a child of this process's own cgroup."""

from __future__ import annotations

import uuid
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


class MemoryLimit:
    """A limit for one process. Where no cgroup can be created, Star gets the limit as a setting."""

    def __init__(self, limit_bytes: int, group: Path | None) -> None:
        self.bytes, self.group = limit_bytes, group

    def command(self, *words: str) -> list[str]:
        """Returns a command line of `star` that runs under the limit."""
        if self.group is None:
            return [*words, "--set", f"limits.memory_bytes_max={self.bytes}"]
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self.group / "cgroup.procs"), *words]


def create_group(limit_bytes: int) -> Path:
    """Creates a cgroup without swap, in version 1 or 2."""
    paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    if "memory" in paths:
        own, limit, swap = f"/sys/fs/cgroup/memory{paths['memory']}", "memory.limit_in_bytes", "memory.swappiness"
    else:
        own, limit, swap = f"/sys/fs/cgroup{paths['']}", "memory.max", "memory.swap.max"
    group = Path(own, f"test-{uuid.uuid4().hex[:12]}")
    group.mkdir()
    try:
        (group / limit).write_text(str(limit_bytes))
        if (group / swap).exists():
            (group / swap).write_text("0")
    except OSError:
        group.rmdir()
        raise
    return group


@contextmanager
def memory_limit(limit_bytes: int) -> Iterator[MemoryLimit]:
    """Provides a limit for the duration of a `with` block. Its process must have ended by then."""
    try:
        group = create_group(limit_bytes)
    except OSError as error:
        warnings.warn(f"the memory limit is only measured, not enforced: {error}", stacklevel=1)
        yield MemoryLimit(limit_bytes, None)
        return
    try:
        yield MemoryLimit(limit_bytes, group)
    finally:
        group.rmdir()


def heap_bytes(pid: int) -> int:
    """Returns the resident memory of a process, without mapped files. It fails if the process has died."""
    return int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) << 10


def allocated_bytes(directory: Path) -> int:
    """Returns the memory that the stores in a directory take."""
    return sum(path.stat().st_blocks * 512 for path in directory.rglob("*") if path.is_file())
