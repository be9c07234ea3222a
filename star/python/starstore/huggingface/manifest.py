"""The keys of a stored model, and the manifest that names its current revision.

    NAME/.revisions/manifest        JSON: the current revision, and the upload that may replace it
    NAME/.revisions/lock            exists while a push runs
    NAME/.revisions/UPLOAD/PATH     the files of one push; they never change

`DESIGN/decisions/0053-a-manifest-names-a-models-revision.md` has the rules.
"""

from __future__ import annotations

import json
import os
import re
from typing import NamedTuple

from ..client import Client
from ..errors import FormatError
from .selection import ADAPTER_CONFIG, ADAPTER_WEIGHTS, is_safe_path

#: Format 2 has the fields of format 1. It marks a revision with an adapter, which release 0.2.0 would ignore.
FORMAT = 2
UPLOAD_ID = re.compile(r"[0-9a-f]{32}")


class Published(NamedTuple):
    """A revision whose files are all stored."""

    id: str
    upload: str
    #: The size of each file, by its path.
    sizes: dict[str, int]
    #: The paths of the safetensors files.
    weights: list[str]
    #: The model's name on the hub, if it came from there.
    repository: str | None = None

    @property
    def contents(self) -> tuple[str, frozenset[str]]:
        """What tells revisions apart. A later push can add files of the same commit."""
        return self.id, frozenset(self.sizes)


class Manifest(NamedTuple):
    """The state of one model. `version` is that of its key, and 0 if the key has no object."""

    current: Published | None = None
    #: The only upload that can still become current.
    pending: str | None = None
    version: int = 0


def checked_name(store: Client, name: str | os.PathLike[str]) -> str:
    """Validates the first two arguments of a call, and returns the model's name without a trailing slash."""
    if not isinstance(store, Client):
        raise TypeError(f"store must be a Client, not {type(store).__name__}: with asyncio, pass store.client")
    text = os.fspath(name).rstrip("/")
    if not text or "://" in text:
        raise ValueError(
            f"{name!r} cannot name a model: give a key prefix, such as 'models/bert' for s3://models/bert/"
        )
    return text


def key_of(name: str, *parts: str) -> str:
    """Returns the key of a manifest, a lock or a file."""
    return "/".join([name, ".revisions", *parts])


def read(store: Client, name: str) -> Manifest:
    """Reads a model's manifest. Raises `FormatError` for one that this release does not understand."""
    key = key_of(name, "manifest")
    found = store.get(key)
    if found is None:
        return Manifest()
    try:
        fields = json.loads(bytes(found))
    except (ValueError, RecursionError):
        fields = None
    match fields:
        case {"format": int(number)} if number > FORMAT:
            raise FormatError(f"{key!r} has format {number}, which a later release wrote: upgrade starstore")
        case {"format": 1 | 2, "current": None, "pending": str() | None as pending}:
            return Manifest(None, pending, found.version)
        case {
            "format": 1 | 2,
            "current": {"id": str(revision), "upload": str(upload), "sizes": dict(sizes), "weights": list(weights)},
            "pending": str() | None as pending,
        } if all(map(is_safe_path, sizes)) and all(isinstance(path, str) and path in sizes for path in weights):
            repository = fields["current"].get("repository")
            current = Published(revision, upload, sizes, weights, repository if isinstance(repository, str) else None)
            return Manifest(current, pending, found.version)
    raise FormatError(f"{key!r} is not the manifest of a model: delete that key, and push the model again")


def replace(store: Client, name: str, old: Manifest, current: Published | None, pending: str | None) -> Manifest:
    """Writes the manifest, or deletes it if it would be empty. Raises `ConflictError` if it is no longer `old`."""
    key = key_of(name, "manifest")
    if current is None and pending is None:
        store.delete(key, if_version=old.version)
        return Manifest()
    number = 2 if current and {ADAPTER_CONFIG, ADAPTER_WEIGHTS} <= current.sizes.keys() else 1
    value = json.dumps({"format": number, "current": current and current._asdict(), "pending": pending}).encode()
    version = store.set(key, value, if_version=old.version or None, if_absent=not old.version)
    return Manifest(current, pending, version)


def delete_unused_uploads(store: Client, name: str) -> None:
    """Deletes the files of replaced revisions, and of pushes that did not finish."""
    # The listing comes first. An upload is pending before it has files, so one that the manifest lacks later is over.
    folders = [entry.key for entry in store.scan(key_of(name, ""), "/") if entry.is_prefix]
    manifest = read(store, name)
    in_use = (manifest.pending, manifest.current and manifest.current.upload)
    for folder in folders:
        upload = folder.split("/")[-2]
        if UPLOAD_ID.fullmatch(upload) and upload not in in_use:
            store.delete_prefix(folder)
