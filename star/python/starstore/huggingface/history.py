"""The history of a name: its kept revisions. It has a key of its own, so that readers need not transfer it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from ..errors import FormatError
from . import manifest
from .manifest import Manifest, Published, key_of

if TYPE_CHECKING:
    from ..client import Client

FORMAT = 1
DEFAULT_KEEP = 1


class History(NamedTuple):
    """The revisions whose files must stay. `version` is that of its key, and 0 if the key has no object."""

    keep: int = DEFAULT_KEEP
    #: The one that was current most recently comes first.
    revisions: tuple[Published, ...] = ()
    #: The revision that a change is about to make current, or has just made current.
    pending: Published | None = None
    #: The value of `keep` once that change is committed. With `None`, the change drops no revision.
    pending_keep: int | None = None
    version: int = 0

    def settled(self, current: Published | None) -> History:
        """Returns the history without a pending change, given the manifest's revision after that change has ended."""
        if current is None:
            # The name was deleted, even if its history still exists.
            return History(version=self.version)
        is_committed = self.pending is not None and self.pending.upload == current.upload
        keep = (self.pending_keep if is_committed else None) or self.keep
        return History(keep, self.in_front(current), version=self.version)

    def in_front(self, current: Published) -> tuple[Published, ...]:
        """Returns `current`, followed by the other revisions."""
        return current, *(one for one in self.revisions if one.identity != current.identity)


class State(NamedTuple):
    """The manifest and the history of a name at one moment."""

    manifest: Manifest
    history: History

    @property
    def current(self) -> Published | None:
        """The current revision."""
        return self.manifest.current

    @property
    def keep(self) -> int:
        """The number of revisions that a change keeps by default."""
        return self.history.settled(self.current).keep

    @property
    def kept(self) -> tuple[Published, ...]:
        """The current revision, followed by the earlier ones."""
        return self.history.in_front(self.current) if self.current else ()

    @property
    def rolled_back(self) -> list[str]:
        """The ids that only a call which names them makes current again."""
        return self.current.rolled_back if self.current else []

    def find(self, name: str, revision: str) -> Published:
        """Returns the kept revision whose id begins with `revision`. Raises `KeyError`, or `ValueError` for several."""
        return with_id(name, revision, self.kept)[0]


def with_id(name: str, revision: str, kept: Sequence[Published]) -> list[Published]:
    """Returns the revisions whose id begins with `revision`. Raises `KeyError`, or `ValueError` for several ids."""
    if not isinstance(revision, str) or not revision:
        raise ValueError(f"revision must be an id from revisions(), or its beginning, not {revision!r}")
    found = [one for one in kept if one.id.startswith(revision)]
    if len({one.id for one in found}) > 1:
        raise ValueError(f"{revision!r} is ambiguous: {name!r} has {' and '.join(one.id for one in found)}")
    if not found:
        ids = ", ".join(one.id for one in kept) or "none"
        raise not_found(revision, f"{name!r} has no revision {revision!r}. It keeps: {ids}.")
    return found


def not_found(key: str, note: str) -> KeyError:
    """Returns a `KeyError` with an explanation."""
    error = KeyError(key)
    error.add_note(note)
    return error


def read(store: Client, name: str) -> History:
    """Reads a name's history. Raises `FormatError` for one that this release does not understand."""
    key = key_of(name, "history")
    fields, version = manifest.read_json(store, key, FORMAT)
    if not version:
        return History()
    match fields:
        case {
            "format": 1,
            "keep": int(keep),
            "revisions": list(listed),
            "pending": pending,
            "pending_keep": int() | None as pending_keep,
        } if keep > 0 and (pending_keep is None or pending_keep > 0):
            revisions = tuple(filter(None, map(manifest.parse_revision, listed)))
            parsed = manifest.parse_revision(pending)
            if len(revisions) == len(listed) and (parsed or pending is None):
                return History(keep, revisions, parsed, pending_keep, version)
    raise FormatError(f"{key!r} is not the history of a model: delete that key, which keeps only the current revision")


def read_state(store: Client, name: str) -> State:
    """Reads the manifest and the history. The manifest is the same before and after the read of the history."""
    poller = manifest.Poller(store, name)
    while True:
        state = State(poller.read(), read(store, name))
        if poller.read().version == state.manifest.version:
            return state


def replace(store: Client, name: str, new: History) -> History:
    """Writes the history, or deletes it if it is empty. Raises `ConflictError` unless its key has `new.version`."""
    key = key_of(name, "history")
    if new == History(version=new.version):
        if new.version:
            store.delete(key, if_version=new.version)
        return History()
    fields = {
        "format": FORMAT,
        "keep": new.keep,
        "revisions": [one._asdict() for one in new.revisions],
        "pending": new.pending and new.pending._asdict(),
        "pending_keep": new.pending_keep,
    }
    return new._replace(version=manifest.write_json(store, key, fields, new.version))
