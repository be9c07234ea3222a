"""Finds the revisions of a name: `get`, `load`, `follow` and `revisions`."""

from __future__ import annotations

import hashlib
import logging
import os
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from ..errors import ModelError, ReplacedError, UnavailableError
from . import history, manifest
from .caller import warn
from .folders import cache_of
from .manifest import Contents, Poller, Published, checked_name, key_of
from .progress import progress
from .revision import Revision
from .selection import ADAPTER_CONFIG, CONFIG, WEIGHT_FILE, select
from .upload import stored_files, verbatim_digest

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from .._native import Object, ObjectInfo
    from ..client import Client

#: How often `follow` checks the manifest's version.
POLL_SECONDS = 0.25
#: More files than this below that size are fetched concurrently.
FETCH_THREADS = 16
SMALL_FILE_BYTES = 1 << 20

_log = logging.getLogger("starstore")


class RevisionInfo(NamedTuple):
    """The description of a kept revision."""

    id: str
    #: When it was pushed, in UTC.
    time: datetime | None
    #: The size of all its files, including those that it shares with other revisions.
    bytes: int
    is_current: bool


def get(store: Client, name: str | os.PathLike[str], revision: str | None = None) -> Revision:
    """Returns the current revision that `push` stored, or else the model in the keys below `name/`.

    `revision` chooses a kept one by its id, or the beginning of that. Files that the local server lacks are fetched
    into this machine's cache. Raises `KeyError` if there is no such revision, and `ModelError` if files are missing.
    """
    name = checked_name(store, name)
    while True:
        if revision is None:
            chosen = manifest.read(store, name).current
        else:
            chosen = history.read_state(store, name).find(name, revision)
        found = _read_folder(store, name) if chosen is None else _read_published(store, name, chosen)
        if found is not None:
            return found


def revisions(store: Client, name: str | os.PathLike[str]) -> list[RevisionInfo]:
    """Describes the kept revisions: the current one, and then the others by when they were last current."""
    name = checked_name(store, name)
    found: list[RevisionInfo] = []
    for one in history.read_state(store, name).kept:
        pushed = None if one.time is None else datetime.fromtimestamp(one.time, UTC)
        found.append(RevisionInfo(one.id, pushed, sum(one.sizes.values()), is_current=not found))
    return found


def load(
    store: Client,
    name: str | os.PathLike[str],
    model_class: type[Any] | None = None,
    *,
    trust_remote_code: bool = False,
    **options: Any,  # noqa: ANN401
) -> PreTrainedModel:
    """Returns the current revision as a transformers model whose weights are shared. See `Revision.model`."""
    return get(store, name).model(model_class, trust_remote_code=trust_remote_code, **options)


def follow(store: Client, name: str | os.PathLike[str]) -> Iterator[Revision]:
    """Yields the current revision, and then waits for each newer one. It ends when the client is closed.

    It also waits for the first push, and while the cluster is unavailable. A slow caller skips revisions.
    """
    return _follow(store, checked_name(store, name))


def _follow(store: Client, name: str) -> Iterator[Revision]:
    last = None
    poller = Poller(store, name)
    while not store._is_closed():
        # The generator must not reference a revision while it waits, which would keep its space in use.
        found: list[Revision] = []
        try:
            found = _read_newer(store, name, poller, last)
        except UnavailableError as error:
            _log.warning("cannot check for a new revision of %r, and will try again: %s", name, error)
        except ValueError:
            if not store._is_closed():
                raise
        if found:
            last = (found[0].id, bool(found[0]._weights)), frozenset(found[0].files)
            yield found.pop()
        else:
            time.sleep(POLL_SECONDS)


def _read_newer(store: Client, name: str, poller: Poller, last: Contents | None) -> list[Revision]:
    found = poller.read()
    if not found.version and last is None and weights_in_folder(store, name):
        raise ModelError(
            f"{name!r} is a folder of separate files, which are replaced one by one, so it cannot be followed. "
            "Publish each complete upload with push(store, name, get(store, folder))"
        )
    if found.current is None or found.current.contents == last:
        return []
    revision = _read_published(store, name, found.current)
    return [] if revision is None else [revision]


def weights_in_folder(store: Client, name: str) -> list[ObjectInfo]:
    """Returns the files of weights that other tools have copied to the keys below `name/`."""
    return [entry for entry in store.scan(f"{name}/", "/") if WEIGHT_FILE.search(entry.key)]


def _fetch(
    store: Client,
    name: str,
    keys: dict[str, str],
    sizes: dict[str, int],
    digests: dict[str, str],
    executables: Collection[str] = (),
) -> dict[str, Object]:
    """Returns the objects of `keys` by their paths, up to the first one that is missing."""
    cache = cache_of(store)

    def fetch(path: str) -> Object | None:
        # All links to a cached file have its mode, so an executable needs a file of its own.
        scope = f"{name}/" if path in executables else name
        return store._get_file(keys[path], cache, (scope, manifest.DIGEST, digests[path]) if path in digests else None)

    small = [path for path in keys if sizes[path] < SMALL_FILE_BYTES]
    files = {}
    threads = ThreadPoolExecutor(FETCH_THREADS)
    try:
        # A small file mostly waits for its sync. Large ones stay on this thread, where Ctrl-C interrupts them.
        started = {path: threads.submit(fetch, path) for path in small if len(small) > FETCH_THREADS}
        with progress(f"Fetching {name}", sum(sizes[path] for path in keys)) as advance, suppress(ReplacedError):
            for path in keys:
                if (file := started[path].result() if path in started else fetch(path)) is None:
                    break
                files[path] = file
                advance(len(file))
    finally:
        threads.shutdown(cancel_futures=True)
    return files


def _is_as_pushed(revision: Published, path: str, file: Object, entry: ObjectInfo | None) -> bool:
    """Returns whether a file has its revision's bytes. `entry` describes its key, if that has the right digest."""
    if entry is None or entry.version != file.version:
        return False
    # An overwrite drops the digest, unless it copies the metadata. Hashing large files would delay every load.
    if len(file) >= SMALL_FILE_BYTES or path in revision.weights or path not in revision.digests:
        return True
    return verbatim_digest(hashlib.sha256(memoryview(file)).hexdigest()) == revision.digests[path]


def _read_published(store: Client, name: str, chosen: Published) -> Revision | None:
    """Returns `None` if the revision was deleted meanwhile."""
    keys = {path: key_of(name, chosen.location(path)) for path in chosen.sizes}
    files = _fetch(store, name, keys, chosen.sizes, chosen.digests, set(chosen.executables))
    stored = stored_files(store, name, chosen)
    for path in chosen.sizes:
        if path not in files or not _is_as_pushed(chosen, path, files[path], stored.get(path)):
            if all(one.upload != chosen.upload for one in history.read_state(store, name).kept):
                return None
            raise ModelError(
                f"{keys[path]!r} was deleted or overwritten, so {name!r} is incomplete: "
                "delete that key if it exists, and push it again"
            )
    if copied := weights_in_folder(store, name):
        warn(
            f"copied files such as {copied[0].key!r} are ignored, because {name!r} has a pushed revision: "
            "delete them, or call starstore.huggingface.delete() to load them instead"
        )

    poller = Poller(store, name)

    def is_current() -> bool:
        latest = poller.read().current
        return latest is not None and latest.contents == chosen.contents

    prefix = key_of(name, chosen.upload, "")
    return Revision(
        name,
        chosen.id,
        prefix,
        files,
        chosen.weights,
        is_current,
        chosen.repository,
        cache_of(store),
        chosen.executables,
    )


def _list_folder(store: Client, name: str) -> dict[str, tuple[int, int]]:
    """Returns the version and size of each file in a folder and in its subfolders, without hidden ones at its top."""
    entries = [entry for entry in store.scan(f"{name}/", "/") if not entry.key.startswith(f"{name}/.")]
    # A folder that is no model may hold any number of keys.
    delimiter = "" if any(entry.key == f"{name}/{CONFIG}" for entry in entries) else "/"
    entries += [entry for folder in entries if folder.is_prefix for entry in store.scan(folder.key, delimiter)]
    return {entry.key[len(name) + 1 :]: (entry.version, entry.size) for entry in entries if not entry.is_prefix}


def _read_folder(store: Client, name: str) -> Revision | None:
    """Reads files that other tools have copied. Returns `None` if any was written meanwhile."""
    listing = _list_folder(store, name)
    if not listing:
        raise history.not_found(name, f"The store has no model {name!r}: push it, or copy its files below that name.")
    sizes = {path: size for path, (_, size) in listing.items()}
    try:
        selection = select(repr(name), sizes, lambda path: bytes(store[f"{name}/{path}"]))
    except KeyError:
        return None
    keys = {path: f"{name}/{path}" for path in selection.paths}
    files = _fetch(store, name, keys, sizes, {})
    if len(files) < len(keys):
        return None

    def is_current() -> bool:
        latest = _list_folder(store, name)
        watched = [*files, ADAPTER_CONFIG]
        is_unchanged = all(latest.get(path) == listing.get(path) for path in watched)
        return manifest.read(store, name).current is None and is_unchanged

    if not is_current():
        return None
    # Versions alone could be those of another cluster.
    times = [(one.key, one.version, one.modified) for one in (store.stat(f"{name}/{path}") for path in files) if one]
    revision_id = hashlib.sha256(repr((times, [listing[path] for path in files])).encode()).hexdigest()[:40]
    return Revision(name, revision_id, f"{name}/", files, selection.weights, is_current, cache=cache_of(store))
