"""Finds the current revision of a model: `get`, `load` and `follow`."""

from __future__ import annotations

import hashlib
import logging
import os
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from ..errors import ModelError, UnavailableError
from . import manifest
from .caller import warn
from .manifest import Published, checked_name, key_of
from .revision import Revision
from .selection import ADAPTER_CONFIG, CONFIG, WEIGHT_FILE, select

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from .._native import Object, ObjectInfo
    from ..client import Client

#: How often `follow` reads the manifest. On a server's machine, that needs no request.
POLL_SECONDS = 0.25

_log = logging.getLogger("starstore")


def get(store: Client, name: str | os.PathLike[str]) -> Revision:
    """Returns the current revision of a model that `push` stored, or else the model in the keys below `name/`.

    Raises `KeyError` if there is neither, and `ModelError` if files are missing.
    """
    name = checked_name(store, name)
    while True:
        current = manifest.read(store, name).current
        revision = _read_folder(store, name) if current is None else _read_published(store, name, current)
        if revision is not None:
            return revision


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
    while not store._is_closed():
        # The generator must not reference a revision while it waits, which would keep its space in use.
        found: list[Revision] = []
        try:
            found = _read_newer(store, name, last)
        except UnavailableError as error:
            _log.warning("cannot check for a new revision of %r, and will try again: %s", name, error)
        except ValueError:
            if not store._is_closed():
                raise
        if found:
            last = found[0].id, frozenset(found[0].files)
            yield found.pop()
        else:
            time.sleep(POLL_SECONDS)


def _read_newer(store: Client, name: str, last: tuple[str, frozenset[str]] | None) -> list[Revision]:
    found = manifest.read(store, name)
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


def _read_published(store: Client, name: str, current: Published) -> Revision | None:
    """Returns `None` if the revision was replaced meanwhile."""
    prefix = key_of(name, current.upload, "")
    files: dict[str, Object] = {}
    for path, size in current.sizes.items():
        file = store.get(prefix + path)
        if file is None or len(file) != size:
            if manifest.read(store, name).current != current:
                return None
            raise ModelError(f"{prefix + path!r} was deleted or overwritten, so {name!r} is incomplete: push it again")
        files[path] = file
    if copied := weights_in_folder(store, name):
        warn(
            f"copied files such as {copied[0].key!r} are ignored, because {name!r} has a pushed revision: "
            "delete them, or call starstore.huggingface.delete() to load them instead"
        )

    def is_current() -> bool:
        latest = manifest.read(store, name).current
        return latest is not None and latest.contents == current.contents

    return Revision(name, current.id, prefix, files, current.weights, is_current, current.repository)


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
        error = KeyError(name)
        error.add_note("The store has no such model: push it, or copy its files to the keys below that name.")
        raise error
    sizes = {path: size for path, (_, size) in listing.items()}
    try:
        selection = select(repr(name), sizes, lambda path: bytes(store[f"{name}/{path}"]))
        files = {path: store[f"{name}/{path}"] for path in selection.paths}
    except KeyError:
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
    return Revision(name, revision_id, f"{name}/", files, selection.weights, is_current)
