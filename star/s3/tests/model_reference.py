"""The reference model of one bucket: what S3 requests, native writes, lifecycle rules and restores must do to it."""

from __future__ import annotations

import itertools
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import Enum
from typing import NamedTuple

#: They sort differently with and without a suffix, which tests the keys of the gateway's records.
KEYS = ["a", "a b", "a/b"]
ORDERS = itertools.count(1)


class Refused(Exception):
    """The request must fail with this S3 error code, and change nothing."""


class Recorded(Enum):
    """Whether a version outlasts the next native change of its key. Only a key's newest version may not."""

    YES = "yes"
    NO = "no"
    #: The versions below it were removed. Only the old records then need to record it.
    MAYBE = "maybe"


class Restored(Enum):
    """What a restore makes of a backup's current object."""

    NO = "no"
    AS_OBJECT = "as the current object"
    #: Another version may be current.
    AS_VERSION = "as a recorded version"


class Retention(NamedTuple):
    mode: str
    until: datetime


@dataclass
class Version:
    """A version, or without a body a delete marker. The gateway chooses the fields that begin as `None`."""

    body: bytes | None = field(default=None, repr=False)
    id: str | None = None
    etag: str | None = None
    modified: datetime | None = field(default=None, repr=False)
    tags: dict[str, str] = field(default_factory=dict)
    retention: Retention | None = None
    has_hold: bool = False
    is_native: bool = False
    recorded: Recorded = Recorded.NO
    #: Its place in time. It also identifies the version in backups.
    order: float = field(default_factory=lambda: next(ORDERS))
    #: When it was first written. A restore as the current object changes only `order`.
    written: int = field(default_factory=lambda: next(ORDERS))
    #: Whether a restore has made this noncurrent version of a backup's current object.
    was_demoted: bool = False

    def is_locked(self, bypass: bool = False) -> bool:
        return self.has_hold or self.retention is not None and not (bypass and self.retention.mode == "GOVERNANCE")

    def may_precede(self, other: Version) -> bool:
        """Star puts a demoted version between its first write and its backup, and the model at the backup."""
        return (self.written if self.was_demoted else self.order) < other.order


class Row(NamedTuple):
    """A row of a listing of versions. A common prefix has no version."""

    key: str
    version: Version | None
    is_latest: bool = False

    def position(self) -> tuple[str, float]:
        return (self.key, -self.version.order if self.version else 0)


class Rule(NamedTuple):
    """A lifecycle rule whose deadlines have all passed."""

    prefix: str
    expires_current: bool = False
    #: How many noncurrent versions stay; all if `None`.
    keeps_noncurrent: int | None = None
    removes_markers: bool = False


@dataclass
class Model:
    name: str
    has_lock: bool
    #: "", "Enabled" or "Suspended".
    versioning: str
    #: The versions of each key, oldest first.
    keys: dict[str, list[Version]] = field(default_factory=lambda: {key: [] for key in KEYS})
    #: When this copy of the model was backed up.
    saved_at: int = 0

    def current(self, key: str) -> Version | None:
        return next((version for version in self.keys[key][-1:] if version.body is not None), None)

    def find(self, key: str, version_id: str | None) -> Version | None:
        return next((version for version in self.keys[key] if version.id == version_id), None)

    def read(self, key: str, version_id: str | None = None) -> Version:
        version = self.find(key, version_id) if version_id else self.current(key)
        if version is None:
            raise Refused("NoSuchVersion" if version_id else "NoSuchKey")
        if version.body is None:
            raise Refused("MethodNotAllowed")
        return version

    def rows(self, prefix: str = "", delimiter: str = "") -> list[Row]:
        rows = []
        for key, versions in self.keys.items():
            if not key.startswith(prefix) or not versions:
                continue
            head, found, _ = key[len(prefix) :].partition(delimiter) if delimiter else ("", "", "")
            if not found:
                rows += [Row(key, version, version is versions[-1]) for version in reversed(versions)]
            elif Row(prefix + head + found, None) not in rows:
                rows.append(Row(prefix + head + found, None))
        return rows

    # S3 requests

    def record(self, key: str) -> None:
        for newest in self.keys[key][-1:]:
            newest.recorded = Recorded.YES if self.versioning else Recorded.NO

    def put(self, key: str, new: Version, if_match: str = "", if_absent: bool = False) -> None:
        """Adds a version or a delete marker."""
        versions, current = self.keys[key], self.current(key)
        # Amazon's conditional deletes fail with 412 at a delete marker, and its conditional writes with 404.
        if if_match and not current and not (versions and new.body is None):
            raise Refused("NoSuchKey")
        if if_match and not (current and if_match in ("*", current.etag)) or if_absent and current:
            raise Refused("PreconditionFailed")
        self.record(key)
        if self.versioning != "Enabled":
            new.id = "null"
            versions[:] = [version for version in versions if version.id != "null"]
        if self.versioning or new.body is not None:
            versions.append(new)
            self.record(key)

    def remove(self, key: str, version_id: str, bypass: bool = False) -> Version | None:
        version = self.find(key, version_id)
        if version:
            if version.is_locked(bypass):
                raise Refused("AccessDenied")
            self.discard(key, version)
        return version

    def discard(self, key: str, version: Version) -> None:
        versions = self.keys[key]
        versions.remove(version)
        if len(versions) == 1 and versions[0].recorded is Recorded.NO:
            versions[0].recorded = Recorded.MAYBE

    def relabel(self, key: str, version_id: str | None) -> Version:
        """Returns a version whose tags or lock are about to change."""
        version = self.read(key, version_id)
        if version is self.current(key):
            self.record(key)
        return version

    def tag(self, key: str, version_id: str | None, tags: dict[str, str]) -> None:
        self.relabel(key, version_id).tags = tags

    def hold(self, key: str, version_id: str | None, is_on: bool) -> None:
        self.relabel(key, version_id).has_hold = is_on

    def retain(self, key: str, version_id: str | None, new: Retention, bypass: bool) -> None:
        old = self.read(key, version_id).retention
        if old and not (new.mode == old.mode and new.until >= old.until or bypass and old.mode == "GOVERNANCE"):
            raise Refused("AccessDenied")
        self.relabel(key, version_id).retention = new

    # Star's own clients

    def write_natively(self, key: str, new: Version) -> None:
        """Writes an object, or without a body deletes it. The caller has resolved `Recorded.MAYBE`."""
        versions = self.keys[key]
        if new.body is None and not self.current(key):
            return
        if versions and versions[-1].recorded is not Recorded.YES:
            versions.pop()
        if new.body is not None or self.current(key):
            versions.append(replace(new, id=None if self.versioning else "null", order=next(ORDERS)))

    # Lifecycle rules

    def apply(self, rule: Rule) -> None:
        for key, versions in self.keys.items():
            if not key.startswith(rule.prefix):
                continue
            if rule.expires_current and self.current(key):
                self.put(key, Version())
            newer = 0
            for version in versions[-2::-1]:
                if rule.keeps_noncurrent is not None and newer >= rule.keeps_noncurrent and not version.is_locked():
                    self.discard(key, version)
                newer += version.body is not None
            if (rule.removes_markers or rule.expires_current) and len(versions) == 1 and not self.current(key):
                versions.clear()

    # Restores

    def backup(self) -> Model:
        return replace(deepcopy(self), saved_at=next(ORDERS))

    def restore(self, saved: Model, overwrites: bool) -> bool:
        """Returns whether a key's current object, or the bucket's versioning, still differs from the backup's."""
        has_conflict = (self.versioning, saved.versioning) == ("Suspended", "Enabled")
        if has_conflict and overwrites:
            self.versioning, has_conflict = "Enabled", False
        for key, versions in saved.keys.items():
            was_empty, current = not self.keys[key], saved.current(key)
            recorded = [version.order for version in versions if version.recorded is Recorded.YES]
            had_newest = any(version.order in recorded[-1:] for version in self.keys[key])
            outcome = Restored.AS_VERSION
            if current and current.recorded is Recorded.NO:
                outcome = self.restore_object(key, current, saved.saved_at, overwrites)
            added = [version for version in deepcopy(versions) if version.recorded is Recorded.YES]
            self.merge(key, added, keeps_null=outcome is Restored.AS_VERSION)
            if was_empty and not current and self.current(key):
                # The backup has a native delete: versions, but no object.
                self.write_natively(key, Version(is_native=True))
            live = self.current(key)
            if not current:
                # Without an object, a backup's newest version may also have been written during the backup.
                is_its_newest = had_newest and live is not None and live.order == recorded[-1]
                has_conflict |= bool(recorded and live) and not is_its_newest
            elif outcome is Restored.AS_VERSION:
                has_conflict |= live is None or (live.etag, live.tags) != (current.etag, current.tags)
            has_conflict |= outcome is Restored.NO
        return has_conflict

    def restore_object(self, key: str, saved: Version, saved_at: int, overwrites: bool) -> Restored:
        """Restores an object that was no recorded version, like a native write."""
        for version in self.keys[key]:
            if version.recorded is Recorded.YES:
                # A native write loses the id null to a restore. Its new id is its version in Star, with leading zeros.
                was_renamed = version.order == saved.order and (version.id or "").startswith("0" * 16)
                has_its_id = version.id in ("null", saved.id) or version.was_demoted or was_renamed
                if has_its_id and (version.etag, version.modified) == (saved.etag, saved.modified):
                    return Restored.AS_VERSION
            elif (version.body, version.tags, version.modified) == (saved.body, saved.tags, saved.modified):
                return Restored.AS_OBJECT
        for newest in self.keys[key][-1:] if self.versioning else []:
            if newest.written > saved_at and (newest.body is not None or newest.recorded is Recorded.YES):
                self.merge(key, [replace(saved, id=None, order=saved_at, recorded=Recorded.YES, was_demoted=True)])
                return Restored.AS_VERSION
        if self.current(key):
            if not overwrites:
                return Restored.NO
            self.record(key)
        self.write_natively(key, replace(saved, etag=None if saved.is_native else saved.etag))
        return Restored.AS_OBJECT

    def merge(self, key: str, saved: list[Version], keeps_null: bool = True) -> None:
        """Adds the versions that the key lacks, at their places."""
        versions = self.keys[key]
        for version in saved:
            if all(version.order != present.order for present in versions):
                null = self.find(key, "null")
                if null and keeps_null and not null.is_native:
                    null.recorded = Recorded.YES
                if null and null.recorded is Recorded.NO:
                    # An unrecorded object has the id null only while it is alone.
                    null.id = None
                elif null and version.id == "null":
                    version.id = None
                versions.append(version)
        versions.sort(key=lambda version: version.order)
