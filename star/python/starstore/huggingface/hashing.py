"""Computes the SHA-256 of local files, and saves that work for large files that an earlier push has hashed."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO, NamedTuple, TypeVar

from .._native import fast_checksum

HASH_THREADS = 4
BLOCK_BYTES = 1 << 20
#: A fingerprint for each smaller file would enlarge the manifest, and save little.
FINGERPRINTED_BYTES_MIN = 4 << 20

Result = TypeVar("Result")


class Hashed(NamedTuple):
    """The SHA-256 of a file, and for a large one the fingerprint by which a later push recognizes it."""

    sha256: str
    fingerprint: str | None


def in_parallel(digest: Callable[[str], Result], paths: list[str]) -> dict[str, Result]:
    """Returns the digest of each file. Hashing releases the GIL."""
    with ThreadPoolExecutor(HASH_THREADS) as threads:
        return dict(zip(paths, threads.map(digest, paths), strict=True))


def hash_file(path: Path, known: Mapping[str, str]) -> Hashed:
    """Hashes a file, unless `known` has its SHA-256 under its fingerprint.

    A fingerprint has the file's status and a fast checksum of its bytes. Neither suffices alone: a write through a
    mapping may keep the status, and collisions of the checksum can be constructed.
    """
    with path.open("rb") as file:
        found = os.fstat(file.fileno())
        if found.st_size < FINGERPRINTED_BYTES_MIN:
            return Hashed(hashlib.file_digest(file, "sha256").hexdigest(), None)
        status = f"{found.st_size}:{found.st_ino}:{found.st_mtime_ns}:{found.st_ctime_ns}:"
        if any(one.startswith(status) for one in known):
            fingerprint = status + _checksum(file, lambda _: None)
            if fingerprint in known:
                return Hashed(known[fingerprint], fingerprint)
            file.seek(0)
        state = hashlib.sha256()
        fingerprint = status + _checksum(file, state.update)
        return Hashed(state.hexdigest(), fingerprint)


def _checksum(file: BinaryIO, also: Callable[[bytes], None]) -> str:
    """Returns the fast checksum of a file, and passes its blocks to `also`."""
    blocks = hashlib.sha256()
    while block := file.read(BLOCK_BYTES):
        blocks.update(fast_checksum(block))
        also(block)
    return blocks.hexdigest()[:32]
