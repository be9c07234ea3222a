"""The keys of a stored model, and the manifest that names its current revision.

    NAME/.revisions/manifest        JSON: the current revision, and the change that may replace it
    NAME/.revisions/history         JSON: the kept revisions; see `history.py`
    NAME/.revisions/lock            exists while a push or a rollback runs
    NAME/.revisions/UPLOAD/PATH     the files of one push; they never change

`DESIGN/decisions/0053-a-manifest-names-a-models-revision.md` has the rules.
"""

from __future__ import annotations

import json
import os
import re
import uuid
from typing import Any, NamedTuple

from .. import bounded_json
from ..client import Client
from ..errors import FormatError
from . import migrate
from .selection import is_safe_path

FORMAT = 3
UPLOAD_ID = re.compile(r"r?[0-9a-f]{32}")
DIGEST = "starstore-digest"
SHA256 = re.compile(r"[0-9a-f]{64}")
#: The end of the year 9999, and of `datetime`.
TIME_MAX = 253_402_300_799

Contents = tuple[tuple[str, bool], frozenset[str]]


class Published(NamedTuple):
    """A revision whose files are all stored."""

    id: str
    upload: str
    #: The size of each file, by its path.
    sizes: dict[str, int]
    #: The paths of a model's safetensors files. A plain folder has none.
    weights: list[str]
    #: The model's name on the hub, if it came from there.
    repository: str | None = None
    #: When it was pushed, in seconds since 1970.
    time: float | None = None
    #: A SHA-256 that determines each stored file. Its object has it too, as the metadata `DIGEST`.
    digests: dict[str, str] = {}
    #: `UPLOAD/PATH` for each file that an earlier upload holds. Only a plain folder has any.
    reused: dict[str, str] = {}
    #: The paths of a plain folder's executable files.
    executables: list[str] = []
    #: The SHA-256 of the large local files that were pushed, by their fingerprints.
    fingerprints: dict[str, str] = {}
    #: The ids that rollbacks have withdrawn. Only the current revision's list counts, so it changes with the commit.
    rolled_back: list[str] = []

    def location(self, path: str) -> str:
        """Returns the key of a file, without `NAME/.revisions/`."""
        return self.reused.get(path) or f"{self.upload}/{path}"

    @property
    def identity(self) -> tuple[str, bool]:
        """Its id, and whether it is a model. One commit of the hub can be stored as a plain folder too."""
        return self.id, bool(self.weights)

    @property
    def contents(self) -> Contents:
        """What tells revisions apart. A later push can add files of the same commit."""
        return self.identity, frozenset(self.sizes)


class Manifest(NamedTuple):
    """The state of one model. `version` is that of its key, and 0 if the key has no object."""

    current: Published | None = None
    #: The only change that can still commit.
    pending: str | None = None
    version: int = 0

    @property
    def upload(self) -> str | None:
        """What identifies the current revision."""
        return self.current.upload if self.current else None


def checked_name(store: Client, name: str | os.PathLike[str]) -> str:
    """Validates the first two arguments of a call, and returns the model's name without a trailing slash."""
    if not isinstance(store, Client):
        raise TypeError(f"store must be a Client, not {type(store).__name__}: with asyncio, pass store.client")
    return normalized_name(name)


def normalized_name(name: str | os.PathLike[str]) -> str:
    """Validates a model's name, and returns it without a trailing slash."""
    text = os.fspath(name).rstrip("/")
    if not text or "://" in text:
        raise ValueError(
            f"{name!r} cannot name a model: give a key prefix, such as 'models/bert' for s3://models/bert/"
        )
    return text


def key_of(name: str, *parts: str) -> str:
    """Returns the key of a manifest, a lock or a file."""
    return "/".join([name, ".revisions", *parts])


def new_upload() -> str:
    """Returns a random name for an upload or a change."""
    return f"r{uuid.uuid4().hex}"


def read_json(store: Client, key: str, newest_format: int) -> tuple[Any, int]:
    """Returns a key's JSON value, or `None`, and its version. Raises `FormatError` for a later format."""
    found = store.get(key)
    if found is None:
        return None, 0
    try:
        fields = bounded_json.loads(bytes(found))
    except (ValueError, RecursionError):
        fields = None
    match fields:
        case {"format": int(number)} if number > newest_format:
            raise FormatError(f"{key!r} has format {number}, which a later release wrote: upgrade starstore")
    return fields, found.version


def write_json(store: Client, key: str, fields: dict[str, Any], version: int) -> int:
    """Writes a key on the condition that it has `version`, and returns its new version."""
    return store.set(key, json.dumps(fields).encode(), if_version=version or None, if_absent=not version)


def parse_revision(fields: Any) -> Published | None:  # noqa: ANN401
    """Returns a revision from its JSON value, or `None` if that is not valid. Unknown fields are ignored."""
    match fields:
        case {"id": str(), "upload": str(), "sizes": dict(sizes), "weights": list(weights)} if sizes:
            found = Published(**{field: fields[field] for field in Published._fields if field in fields})
            texts = (found.digests, found.reused, found.fingerprints)
            is_valid = (
                all(is_safe_path(path) and isinstance(size, int) for path, size in sizes.items())
                and all(isinstance(path, str) and path in sizes for path in weights)
                and isinstance(found.executables, list)
                and all(isinstance(path, str) and path in sizes for path in found.executables)
                and isinstance(found.rolled_back, list)
                and all(isinstance(one, str) for one in found.rolled_back)
                and isinstance(found.repository, str | None)
                and (found.time is None or (isinstance(found.time, int | float) and 0 <= found.time <= TIME_MAX))
                and all(isinstance(one, dict) and all(isinstance(text, str) for text in one.values()) for one in texts)
                and all(map(SHA256.fullmatch, [*found.digests.values(), *found.fingerprints.values()]))
            )
            return found if is_valid else None
    return None


def read(store: Client, name: str) -> Manifest:
    """Reads a model's manifest. Raises `FormatError` for one that this release does not understand."""
    key = key_of(name, "manifest")
    fields, version = read_json(store, key, FORMAT)
    if not version:
        return Manifest()
    match fields:
        case {"format": 1 | 2 | 3 as number, "current": current, "pending": str() | None as pending}:
            if (parsed := parse_revision(current)) or current is None:
                if parsed and number != FORMAT:
                    parsed = migrate.complete(store, name, parsed)
                return Manifest(parsed, pending, version)
    raise FormatError(f"{key!r} is not the manifest of a model: delete that key, and push the model again")


class Poller:
    """Reads a manifest repeatedly, and transfers it only if it has changed. That of a large folder has megabytes."""

    def __init__(self, store: Client, name: str) -> None:
        self._store = store
        self._name = name
        self._last: tuple[object, Manifest] = (None, Manifest())

    def read(self) -> Manifest:
        """Returns the latest manifest."""
        entry = self._store.stat(key_of(self._name, "manifest"))
        # A cluster that was created again can have the same version.
        stamp = entry and (entry.version, entry.modified)
        last = self._last
        if stamp != last[0]:
            last = self._last = (stamp, read(self._store, self._name) if entry else Manifest())
        return last[1]


def replace(store: Client, name: str, old: Manifest, current: Published | None, pending: str | None) -> Manifest:
    """Writes the manifest, or deletes it if it would be empty. Raises `ConflictError` if it is no longer `old`."""
    key = key_of(name, "manifest")
    if current is None and pending is None:
        store.delete(key, if_version=old.version)
        return Manifest()
    fields = {"format": FORMAT, "current": current and current._asdict(), "pending": pending}
    return Manifest(current, pending, write_json(store, key, fields, old.version))
