"""Writes the files of a new revision, without sending those that a kept revision has."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING

from ..errors import ModelError, ReplacedError, TooLargeError
from . import manifest
from .change import make_current
from .hashing import in_parallel
from .manifest import DIGEST, Published, key_of
from .progress import progress

if TYPE_CHECKING:
    from .._native import ObjectInfo
    from ..client import Client
    from .history import State
    from .plan import Plan
    from .sources import Source

BLOCK_BYTES = 4 << 20
#: Only a larger object has chunks, which a second key can share.
CHUNK_BYTES = 4 << 20
#: More small files than this are written concurrently.
WRITE_THREADS = 8


def stored_files(store: Client, name: str, revision: Published) -> dict[str, ObjectInfo]:
    """Returns the files of a revision that exist with their recorded sizes and digests, by their paths."""
    uploads = {revision.location(path).partition("/")[0] for path in revision.sizes}
    listed = {entry.key: entry for upload in uploads for entry in store.scan(key_of(name, upload, ""))}
    found = {path: listed.get(key_of(name, revision.location(path))) for path in revision.sizes}
    sized = {path: entry for path, entry in found.items() if entry and entry.size == revision.sizes[path]}
    digests = revision.digests
    return {
        path: entry for path, entry in sized.items() if not digests or entry.metadata.get(DIGEST) == digests.get(path)
    }


def is_intact(store: Client, name: str, revision: Published) -> bool:
    """Returns whether all files of a revision exist."""
    return len(stored_files(store, name, revision)) == len(revision.sizes)


def publish(store: Client, name: str, state: State, files: Source, plans: dict[str, Plan], keep: int) -> None:
    """Stores `files` as a new revision, and makes it current."""
    digests = _digests(files, plans)
    by_digest = {
        one.digests.get(path): entry
        for one in reversed(state.kept)
        for path, entry in stored_files(store, name, one).items()
    }
    unchanged = {path: by_digest[digest] for path, digest in digests.items() if digest in by_digest}
    if files.selection.weights:
        # Other tools read all files of a model below its `Revision.prefix`.
        upload, shared = _choose_upload(store, name, unchanged)
        reused = {}
    else:
        upload = manifest.new_upload()
        shared = {}
        reused = {path: entry.key.removeprefix(key_of(name, "")) for path, entry in unchanged.items()}

    def write_files() -> None:
        missing = {path: plan for path, plan in plans.items() if path not in reused}
        for path, entry in shared.items():
            with suppress(ReplacedError):
                store._share_chunks(entry.key, entry.version, key_of(name, upload, path), metadata=entry.metadata)
                del missing[path]
        _write_all(f"Storing {name}", missing, write_file)
        files.check_unchanged()

    def write_file(path: str, advance: Callable[[int], None]) -> None:
        try:
            with store.writer(key_of(name, upload, path), metadata={DIGEST: digests[path]}) as writer:
                for block in _blocks(files, path, plans[path]):
                    advance(writer.write(block))
        except TooLargeError as error:
            raise TooLargeError(f"cannot store {path!r} of {files.origin}: {error}") from error

    sizes = {path: plan.size for path, plan in plans.items()}
    # A rollback compares these times. That of the lock is the cluster's, and this machine's clock may be wrong.
    lock = store.stat(key_of(name, "lock"))
    pushed = lock.modified.timestamp() if lock and lock.modified else None
    revision = Published(files.id, upload, sizes, files.selection.weights, files.repository, pushed, digests, reused)
    revision = revision._replace(executables=sorted(files.executables), fingerprints=files.fingerprints)
    make_current(store, name, state, revision, keep, write_files)


def _write_all(title: str, plans: dict[str, Plan], write: Callable[[str, Callable[[int], None]], None]) -> None:
    """Calls `write` with each path, and a function that counts its bytes. No write outlasts an exception."""
    small = [path for path, plan in plans.items() if plan.size <= CHUNK_BYTES]
    threads = ThreadPoolExecutor(WRITE_THREADS)
    try:
        # A small file mostly waits for its commit. A large one keeps the servers busy by itself.
        started = {path: threads.submit(write, path, lambda _: None) for path in small if len(small) > WRITE_THREADS}
        with progress(title, sum(plan.size for plan in plans.values())) as advance:
            for path, plan in plans.items():
                if path in started:
                    started[path].result()
                    advance(plan.size)
                else:
                    write(path, advance)
    finally:
        threads.shutdown(cancel_futures=True)


def _choose_upload(store: Client, name: str, existing: dict[str, ObjectInfo]) -> tuple[str, dict[str, ObjectInfo]]:
    """Returns a new upload, and those of the existing files whose chunks its keys can share."""
    large = sorted(
        (path for path in existing if existing[path].size > CHUNK_BYTES), key=lambda one: -existing[one].size
    )
    if not large:
        return manifest.new_upload(), {}
    upload, count = store._colocating_name(key_of(name, ""), [(existing[path].key, path) for path in large])
    return upload, {path: existing[path] for path in large[:count]}


def verbatim_digest(sha256: str) -> str:
    """Returns the digest of a file whose stored bytes have this SHA-256."""
    # Without the second hash, a file that holds only another's checksum would get that file's digest.
    return hashlib.sha256(sha256.encode()).hexdigest()


def _digests(files: Source, plans: dict[str, Plan]) -> dict[str, str]:
    """Returns a SHA-256 that determines each file as it is stored. It reads only files whose digests are not known."""

    def digest(path: str) -> str:
        if known := files.digests.get(path):
            # A rewritten file follows from its source and its new header.
            return hashlib.sha256(plans[path].header + known.encode()).hexdigest()
        state = hashlib.sha256()
        for block in _blocks(files, path, plans[path]):
            state.update(block)
        return verbatim_digest(state.hexdigest())

    return in_parallel(digest, list(plans))


def _blocks(files: Source, path: str, plan: Plan) -> Iterator[bytes | memoryview]:
    """Yields the bytes of a file as it is stored."""
    yield plan.header
    for start, length in plan.ranges:
        for at in range(start, start + length, BLOCK_BYTES):
            wanted = min(BLOCK_BYTES, start + length - at)
            block = files.read(path, at, wanted)
            if len(block) != wanted:
                raise ModelError(f"{path} of {files.origin} changed during the push: push it again")
            yield block
