"""The exceptions that the Python client raises."""

from __future__ import annotations


class StarError(Exception):
    """The base class of all exceptions of this package."""


class UnavailableError(StarError, ConnectionError):
    """No server is reachable or able to serve the request. A write may have been applied: read the key to check."""


class AccessDeniedError(StarError, PermissionError):
    """The client has no valid key, or its key lacks the right. This attempt changed nothing."""


class StoreFullError(StarError):
    """The servers have no space for the object, so it was not written."""


class TooLargeError(StarError, ValueError):
    """The key or the value exceeds the servers' size limit. That object was not written."""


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


class ReplacedError(StarError):
    """The object was overwritten or deleted, so the requested version cannot be read. Read the key again."""


class DamagedError(StarError):
    """The object exists, but no server has a readable copy of its value. Write it again, or delete it."""


class ModelError(StarError):
    """A model or its input was refused, or Triton or the model hub is not reachable."""


class NotInPlaceError(StarError):
    """The object is only available as a copy, not in shared memory."""


class FormatError(StarError, ValueError):
    """The object does not have the format that the read expects."""
