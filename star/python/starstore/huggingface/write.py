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
from .caller import warn
from .hub import COMMIT, Hub, HubUnavailableError, open_cache, open_hub
from .lock import locked
from .manifest import Manifest, Published, checked_name, key_of
from .plan import Plan, plan_files
from .read import get, weights_in_folder
from .selection import DOCUMENTATION
from .sources import Folder, Source, open_local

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

    Without the hub, the stored revision stays, with a `RuntimeWarning`. The result is then its id.
    """
    name = checked_name(store, name)
    source = name if source is None else source
    if (local := open_local(source, revision)) is not None:
        if isinstance(local, Folder) and isinstance(source, str):
            _warn_if_shadowed(store, name, source)
        _store(store, name, local, None)
        return local.id
    while True:
        # The hub is asked after this read, so its answer is not older than this revision.
        before = manifest.read(store, name)
        try:
            stored_id = _push_from_hub(store, name, open_hub(str(source), revision, token), revision, before)
        except HubUnavailableError as outage:
            stored_id = _push_without_hub(store, name, str(source), revision, before, outage)
        if stored_id is not None:
            return stored_id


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


def _warn_if_shadowed(store: Client, name: str, folder: str) -> None:
    current = manifest.read(store, name).current
    if current is not None and current.repository == folder:
        warn(
            f"the local folder {folder!r} replaces commit {current.id} of the hub's model of that name, and may be "
            f"older. To use the hub, rename the folder. To use the folder without this warning, pass './{folder}'"
        )


def _push_from_hub(store: Client, name: str, files: Hub, revision: str | None, before: Manifest) -> str | None:
    """Returns the commit, or `None` if another push came first, which may have had a newer one."""
    if not _store(store, name, files, before):
        return None
    files.record_in_cache(revision or "main")
    return files.id


def _push_without_hub(
    store: Client, name: str, repository: str, revision: str | None, before: Manifest, outage: HubUnavailableError
) -> str | None:
    """Returns the id of the revision that the store then has, or `None` if another push came first."""
    current = manifest.read(store, name).current
    if current != before.current:
        return None
    commit = revision if revision and COMMIT.fullmatch(revision) else None
    if current is None and commit is None and weights_in_folder(store, name):
        warn(f"{name!r} keeps its copied files, which may be out of date. {outage}")
        return get(store, name).id
    if current is not None and commit in (None, current.id):
        if _is_intact(store, name, current):
            if commit is None:
                warn(
                    f"{name!r} keeps its revision {current.id}, which may be out of date. To replace it without "
                    f"the hub, push a folder, or pass a commit as revision. {outage}"
                )
            return current.id
        if manifest.read(store, name).current != current:
            return None
        # Files of the revision were deleted. Only the same commit may repair it.
        revision = current.id
    try:
        files = open_cache(repository, revision)
    except ModelError as error:
        raise ModelError(f"{outage}\nThe hub's cache does not have the whole model either.") from error
    if files is None or (outage.file and outage.file[0] == files.id and outage.file[1] not in files.sizes):
        raise ModelError(str(outage)) from outage.__cause__
    if current is not None and (missing := _needed_files(current) - files.sizes.keys()):
        raise ModelError(f"{name!r} was not replaced, because the hub's cache lacks its {min(missing)!r}. {outage}")
    if not _store(store, name, files, before):
        return None
    warn(f"{name!r} was stored from the hub's cache, which may be out of date or lack files, as {files.id}. {outage}")
    return files.id


def _needed_files(current: Published) -> set[str]:
    """Returns the files that a whole successor has too. It may divide the main weights in another way."""
    paths = current.sizes.keys() - set(current.weights)
    optional = {path for path in paths if "." not in path or path.endswith(".index.json") or DOCUMENTATION.search(path)}
    return {path for path in paths if "/" in path or path not in optional}


def _store(store: Client, name: str, files: Source, before: Manifest | None) -> bool:
    """Makes `files` current. Returns `False` instead if another revision has replaced that of `before`."""
    if _is_stored(store, name, files):
        return True
    # This also downloads the weights, which may take long, and needs no lock.
    plans = plan_files(files)
    with locked(store, key_of(name, "lock")):
        if not _is_stored(store, name, files):
            old = manifest.read(store, name)
            if before is not None and old.current != before.current:
                return False
            _publish(store, name, files, plans, old)
    return True


def _is_stored(store: Client, name: str, files: Source) -> bool:
    current = manifest.read(store, name).current
    # Without the hub, an earlier push may have found only some files of this commit in the cache.
    if current is None or current.id != files.id or not current.sizes.keys() >= set(files.selection.paths):
        return False
    return _is_intact(store, name, current)


def _is_intact(store: Client, name: str, current: Published) -> bool:
    prefix = key_of(name, current.upload, "")
    return current.sizes == {entry.key.removeprefix(prefix): entry.size for entry in store.scan(prefix)}


def _publish(store: Client, name: str, files: Source, plans: dict[str, Plan], old: Manifest) -> None:
    upload = uuid.uuid4().hex
    sizes = {path: plan.size for path, plan in plans.items()}
    try:
        begun = manifest.replace(store, name, old, old.current, upload)
        # This frees the space of a push that was killed.
        manifest.delete_unused_uploads(store, name)
        with _progress(name, sum(sizes.values())) as advance:
            for path, plan in plans.items():
                _upload(store, key_of(name, upload, path), files, path, plan, advance)
        files.check_unchanged()
        published = Published(files.id, upload, sizes, files.selection.weights, files.repository)
        manifest.replace(store, name, begun, published, None)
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
