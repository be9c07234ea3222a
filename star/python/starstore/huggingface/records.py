"""Records each fetched revision in the cache, so that a worker can find its files there without a server."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from .manifest import Published, parse_revision

if TYPE_CHECKING:
    from .._native import Cache
    from .folders import ContentId

FORMAT = 1


class Record(NamedTuple):
    """A pushed revision of a name in one cluster."""

    cluster: str | None
    name: str
    revision: Published

    def content_ids(self) -> dict[str, ContentId]:
        """Returns what identifies each file in a cache, by its path."""
        executables = set(self.revision.executables)
        # All links to a cached file have its mode, so an executable needs a file of its own.
        return {
            path: (self.cluster, f"{self.name}/" if path in executables else self.name, digest)
            for path, digest in self.revision.digests.items()
        }


def save(cache: Cache, record: Record) -> None:
    """Stores a record if the cache is usable."""
    revision = record.revision._replace(fingerprints={}, rolled_back=[])
    fields = {"format": FORMAT, "cluster": record.cluster, "revision": revision._asdict()}
    # Whatever needs the cache for a file gives the warning.
    with suppress(OSError):
        cache._save_record(record.name, json.dumps(fields).encode())


def read(cache: Cache, name: str) -> list[Record]:
    """Returns the records of a name, the last used one first."""
    found = []
    for fields in map(json.loads, cache._records(name)):
        if fields["format"] == FORMAT and (revision := parse_revision(fields["revision"])):
            found.append(Record(fields["cluster"], name, revision))
    return found
