"""What operations fail with. Each text says what happened and what to do."""

from __future__ import annotations


class StarError(Exception):
    """The operation failed."""


class UnavailableError(StarError, ConnectionError):
    """No server answers, or none can do it now. A write may have been done: read the key before you write again."""


class StoreFullError(StarError):
    """The servers have no space for the object. Nothing was written."""


class TooLargeError(StarError, ValueError):
    """The key or the value is longer than the servers take. Nothing was written."""


class ConflictError(StarError):
    """The condition of a write did not hold. Nothing was written."""

    def __init__(self, key: str, version: int) -> None:
        super().__init__(key, version)
        self.key = key
        #: The version that the key has now; 0 if there is no object.
        self.version = version

    def __str__(self) -> str:
        found = f"has version {self.version}" if self.version else "has no object"
        return f"{self.key!r} {found}: read it again, then decide whether to write"


class DamagedError(StarError):
    """The object exists, but no server has a readable copy of its value. Write it again, or delete it."""


class NotInPlaceError(StarError):
    """The object could only be had as a copy."""


class FormatError(StarError, ValueError):
    """The object was not written in the form that it is read in."""
