"""Changes the current revision of a name, so that no concurrent or interrupted change loses a kept revision's files.

`DESIGN/decisions/0053-a-manifest-names-a-models-revision.md` has the reasons for the order of the steps.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from ..errors import ConflictError, StarError
from . import history, manifest
from .history import History, State
from .manifest import Published, key_of

if TYPE_CHECKING:
    from ..client import Client

CONFLICT = "Another process changed or deleted {!r} during this call, which has not replaced the revision."

_log = logging.getLogger("starstore")


def make_current(
    store: Client,
    name: str,
    state: State,
    revision: Published,
    keep: int | None,
    write_files: Callable[[], None] | None = None,
    rolled_back: Collection[str] = (),
) -> None:
    """Makes a revision current, and then keeps `keep` revisions, or all. Raises `ConflictError` if `state` is outdated.

    The revision's files are those of revisions in `state`, and those that `write_files` writes. The ids in
    `rolled_back` are added to those that a push does not make current again.
    """
    if write_files is None and all(one.upload != revision.upload for one in state.kept):
        raise conflict(name, state)
    revision = revision._replace(rolled_back=sorted({*state.rolled_back, *rolled_back} - {revision.id}))
    # Two rollbacks can have the same upload, so each change has a name of its own.
    change = manifest.new_upload()
    announced = None
    is_committed = False
    try:
        begun = manifest.replace(store, name, state.manifest, state.current, change)
        # No earlier change can commit now, so the replaced manifest decides whether the pending one has.
        settled = state.history.settled(state.current)
        announced = history.replace(store, name, settled._replace(pending=revision, pending_keep=keep))
        if write_files is not None:
            # This frees the space of a push that was killed.
            delete_unused_files(store, name)
            write_files()
        manifest.replace(store, name, begun, revision, None)
        is_committed = True
    except ConflictError as error:
        error.add_note(CONFLICT.format(name))
        raise
    finally:
        try:
            _finish(store, name, announced, revision if is_committed else _abort(store, name, change))
        except (StarError, ValueError) as error:
            _log.warning("unused files of %r stay until its next revision is pushed: %s", name, error)


def conflict(name: str, state: State) -> ConflictError:
    """Returns the exception for a call that finds an unexpected state between two of its steps."""
    error = ConflictError(key_of(name, "manifest"), state.manifest.version)
    error.add_note(CONFLICT.format(name))
    return error


def _abort(store: Client, name: str, change: str) -> Published | None:
    """Ends a change, and returns the current revision. A commit that timed out may have been applied."""
    while (found := manifest.read(store, name)).pending == change:
        with suppress(ConflictError):
            return manifest.replace(store, name, found, found.current, None).current
    return found.current


def _finish(store: Client, name: str, announced: History | None, current: Published | None) -> None:
    """Records the result of a change in the history, unless a later change does, and deletes unused files."""
    if announced is not None:
        settled = announced.settled(current)
        if current and announced.pending and announced.pending_keep and announced.pending.upload == current.upload:
            settled = settled._replace(revisions=settled.revisions[: settled.keep])
        with suppress(ConflictError):
            history.replace(store, name, settled)
    delete_unused_files(store, name)


def delete_all(store: Client, name: str) -> bool:
    """Deletes all revisions, and returns whether there was one."""
    existed = False
    while True:
        state = history.read_state(store, name)
        with suppress(ConflictError):
            if state.manifest.version:
                manifest.replace(store, name, state.manifest, None, None)
            existed |= state.current is not None
            history.replace(store, name, History(version=state.history.version))
            delete_unused_files(store, name)
            return existed


def delete_unused_files(store: Client, name: str) -> None:
    """Deletes the files of revisions that are no longer kept, and of pushes that did not finish."""
    # The listing comes first. A file is pending before it is written, so one that is unused later stays unused.
    keys = list(store.keys(key_of(name, "")))
    _delete_unused(store, name, keys, State(history=history.read(store, name), manifest=manifest.read(store, name)))


def _delete_unused(store: Client, name: str, keys: list[str], state: State) -> None:
    prefix = key_of(name, "")
    revisions = [one for one in (*state.history.revisions, state.history.pending, state.manifest.current) if one]
    used = {one.location(path) for one in revisions for path in one.sizes}
    used_uploads = {location.partition("/")[0] for location in used}
    deleted_uploads = set()
    for key in keys:
        location = key.removeprefix(prefix)
        upload, slash, _ = location.partition("/")
        if not slash or not manifest.UPLOAD_ID.fullmatch(upload):
            continue
        if upload in used_uploads:
            if location not in used:
                store.delete(key)
        elif upload not in deleted_uploads:
            store.delete_prefix(f"{prefix}{upload}/")
            deleted_uploads.add(upload)
