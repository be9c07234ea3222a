"""Completes the revisions that release 0.2.0 has written, when a manifest is read. The next change stores the result.

Manifests of formats 1 and 2 have the fields of format 3. Release 0.2.0 knew only `id`, `upload`, `sizes` and `weights`,
and dropped the others whenever it began a push. Its uploads lack the `r`, and are kept and deleted like all others.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from ..errors import FormatError
from . import manifest

if TYPE_CHECKING:
    from ..client import Client
    from .manifest import Published


def complete(store: Client, name: str, current: Published) -> Published:
    """Returns the revision of a manifest in format 1 or 2, with the fields that the history or its files still have."""
    if current.time is not None:
        return current
    # A damaged history must not keep readers from the current revision.
    with suppress(FormatError):
        match manifest.read_json(store, manifest.key_of(name, "history"), 1)[0]:
            case {"revisions": list(listed), "pending": pending}:
                for one in map(manifest.parse_revision, [pending, *listed]):
                    if one and one.upload == current.upload:
                        return one
    entry = store.stat(manifest.key_of(name, current.location(min(current.sizes))))
    return current._replace(time=entry.modified.timestamp() if entry and entry.modified else None)
