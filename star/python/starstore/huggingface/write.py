"""Stores and deletes models: `push` and `delete`."""

from __future__ import annotations

import logging
import os
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from ..errors import ConflictError, ModelError, StarError
from . import manifest
from .lock import locked
from .manifest import Published, checked_name, key_of
from .plan import Plan, plan_files
from .sources import Source, open_source

if TYPE_CHECKING:
    from ..client import Client
    from .revision import Revision

BLOCK_BYTES = 4 << 20

_log = logging.getLogger("starstore")


def push(
    store: Client,
    name: str | os.PathLike[str],
    source: str | os.PathLike[str] | Revision | None = None,
    *,
    revision: str | None = None,
    token: str | bool | None = None,
) -> str:
    """Stores a model as the current revision of `name`, in one atomic step. Returns the revision's id.

    `source` is a name on the hub, a folder, or a `Revision`; by default it is `name`. `revision` and `token` are for
    the hub. If the store has these files already, nothing is written. Readers never get a part of a revision.
    """
    name = checked_name(store, name)
    files = open_source(name if source is None else source, revision, token)
    if not _is_stored(store, name, files):
        # This also downloads the weights, which may take long, and needs no lock.
        plans = plan_files(files)
        with locked(store, key_of(name, "lock")):
            if not _is_stored(store, name, files):
                _publish(store, name, files, plans)
    return files.id


def delete(store: Client, name: str | os.PathLike[str]) -> bool:
    """Deletes a model that `push` stored, and returns whether there was one. Loaded models stay valid."""
    name = checked_name(store, name)
    while True:
        old = manifest.read(store, name)
        with suppress(ConflictError):
            if old.version:
                manifest.replace(store, name, old, None, None)
            manifest.delete_unused_uploads(store, name)
            return old.current is not None


def _is_stored(store: Client, name: str, files: Source) -> bool:
    current = manifest.read(store, name).current
    # Without the hub, an earlier push may have found only some files of this commit in the cache.
    if current is None or current.id != files.id or not current.sizes.keys() >= set(files.selection.paths):
        return False
    prefix = key_of(name, current.upload, "")
    return current.sizes == {entry.key.removeprefix(prefix): entry.size for entry in store.scan(prefix)}


def _publish(store: Client, name: str, files: Source, plans: dict[str, Plan]) -> None:
    upload = uuid.uuid4().hex
    sizes = {path: plan.size for path, plan in plans.items()}
    try:
        old = manifest.read(store, name)
        begun = manifest.replace(store, name, old, old.current, upload)
        # This frees the space of a push that was killed.
        manifest.delete_unused_uploads(store, name)
        with _progress(name, sum(sizes.values())) as advance:
            for path, plan in plans.items():
                _upload(store, key_of(name, upload, path), files, path, plan, advance)
        files.check_unchanged()
        manifest.replace(store, name, begun, Published(files.id, upload, sizes, files.selection.weights), None)
    except ConflictError as error:
        error.add_note(f"Another process pushed or deleted {name!r} during this push, which stored nothing.")
        raise
    finally:
        _clean_up(store, name, upload)


def _upload(store: Client, key: str, files: Source, path: str, plan: Plan, advance: Callable[[int], object]) -> None:
    with store.writer(key) as writer:
        advance(writer.write(plan.header))
        for start, length in plan.ranges:
            for at in range(start, start + length, BLOCK_BYTES):
                wanted = min(BLOCK_BYTES, start + length - at)
                if writer.write(files.read(path, at, wanted)) != wanted:
                    raise ModelError(f"{path} of {files.origin} changed during the push: push it again")
                advance(wanted)


def _clean_up(store: Client, name: str, upload: str) -> None:
    """Deletes the replaced revision, or this upload if it failed. Only the manifest can tell which it is."""
    try:
        found = manifest.read(store, name)
        if found.pending == upload:
            manifest.replace(store, name, found, found.current, None)
        manifest.delete_unused_uploads(store, name)
    except (StarError, ValueError) as error:
        _log.warning("unused files of %r stay until its next revision is pushed: %s", name, error)


@contextmanager
def _progress(name: str, total: int) -> Iterator[Callable[[int], object]]:
    """Shows a progress bar on a terminal or in a notebook, if tqdm is installed."""
    try:
        from tqdm.auto import tqdm
    except ImportError:
        yield lambda _: None
        return
    with tqdm(desc=f"Storing {name}", total=total, unit="B", unit_scale=True, delay=1, disable=None) as bar:
        yield bar.update
