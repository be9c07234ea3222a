"""Counts the file operations of a miss in a full cache, which must not grow with the number of its files."""

from __future__ import annotations

import ctypes
import os
import struct
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

import starstore

pytestmark = pytest.mark.filterwarnings("ignore:this process makes private copies")

BLOCK_BYTES = 4096
IN_OPEN = 0x20
IN_Q_OVERFLOW = 0x4000


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory in memory, where a sync costs nothing."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as path:
        yield Path(path)


def add(directory: Path, files: int, number: int) -> starstore.Object | None:
    """Caches a file of one block in a cache for so many files. Only the directory has state, as among processes."""
    cache = starstore.Cache(directory, size=files * BLOCK_BYTES)
    return cache._store(starstore.Object(b"%d" % number, 1), None, False)


def cached_numbers(directory: Path) -> set[int]:
    return {int(path.read_bytes()) for path in directory.glob("*/objects/*")}


def opens_per_miss(directory: Path, files: int, numbers: range, *, fits: bool) -> float:
    """Adds files, and counts with inotify how often a cached file is opened."""
    libc = ctypes.CDLL(None, use_errno=True)
    events = libc.inotify_init1(os.O_NONBLOCK)
    try:
        assert libc.inotify_add_watch(events, bytes(next(directory.glob("*/objects"))), IN_OPEN) >= 0
        opens = 0
        for number in numbers:
            assert (add(directory, files, number) is not None) == fits, number
            with suppress(BlockingIOError):
                data, at = os.read(events, 1 << 20), 0
                while at < len(data):
                    _, mask, _, name_bytes = struct.unpack_from("iIII", data, at)
                    assert not mask & IN_Q_OVERFLOW
                    opens, at = opens + 1, at + 16 + name_bytes
        return opens / len(numbers)
    finally:
        os.close(events)


@pytest.mark.parametrize("files", [200, 2000])
@pytest.mark.parametrize("unused", [0, 3, 200], ids=["all in use", "nearly all in use", "many unused"])
def test_a_miss_in_a_full_cache_opens_a_constant_number_of_files(directory: Path, files: int, unused: int) -> None:
    held = [add(directory, files, number) for number in range(files)][unused:]
    opens = opens_per_miss(directory, files, range(files, files + files // 2), fits=unused > 0)
    assert 1 < opens < 20
    kept = cached_numbers(directory)
    assert len(kept) == files and kept >= {int(bytes(file or b"")) for file in held}


@pytest.mark.parametrize("holder", ["mappings", "folder"])
def test_space_is_usable_as_soon_as_it_is_released(directory: Path, holder: str) -> None:
    files = 400
    cache = starstore.Cache(directory, size=files * BLOCK_BYTES)
    held: object = [add(directory, files, number) for number in range(files)]
    if holder == "folder":
        assert isinstance(held, list)
        held = cache._folder([(str(number), file, None, False) for number, file in enumerate(held)])
    assert not add(directory, files, -1) and not add(directory, files, -2)
    del held
    replacing = [add(directory, files, number) for number in range(files, 2 * files)]
    assert all(replacing) and not list(directory.glob("*/folders/*"))


def test_a_file_that_is_used_after_the_scan_is_not_evicted_from_the_queue(directory: Path) -> None:
    files = 400
    for number in range(files + 1):
        add(directory, files, number)
    oldest = sorted(directory.glob("*/objects/*"), key=lambda path: path.stat().st_atime_ns)[:40]
    used = {int(path.read_bytes()) for path in oldest[::2]}
    for number in [*used, *range(-20, 0)]:
        assert add(directory, files, number)
    assert all(path.exists() for path in oldest[::2]) and len(cached_numbers(directory)) == files


@pytest.mark.parametrize("damage", [b"", b"\0" * 5000, b"../lock \n../../other 5\n\xff\n"])
def test_a_damaged_queue_removes_nothing_else_and_is_replaced(directory: Path, damage: bytes) -> None:
    files = 100
    for number in range(files + 1):
        add(directory, files, number)
    (directory / "other").touch()
    next(directory.glob("*/queue")).write_bytes(damage)
    added = [bool(add(directory, files, number)) for number in range(-30, 0)]
    assert all(added[10:]) and len(cached_numbers(directory)) == files and (directory / "other").exists()
