"""The exceptions that the Python client raises. Those of its file system are also `OSError`s of the usual kinds."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager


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


class LockLostError(StarError):
    """A lock has ended before its `with` block, so another process may have held it meanwhile."""


class ReplacedError(StarError):
    """The object was overwritten or deleted, so the requested version cannot be read. Read the key again."""


class DamagedError(StarError):
    """The object exists, but no server has a readable copy of its value. Write it again, or delete it."""


class ModelError(StarError):
    """A model or its input was refused, or Triton or the model hub is not reachable."""


class NotInPlaceError(StarError):
    """The object is only available as a copy, not in shared memory."""


class FormatError(StarError, ValueError):
    """The object does not have the format that the call expects, or a counter would overflow."""


class FileConflictError(ConflictError, FileExistsError):
    """A file was to be created, but it exists. Nothing was written."""

    def __init__(self, key: str, version: int) -> None:
        super().__init__(key, version)
        self.errno = errno.EEXIST
        self.strerror = os.strerror(errno.EEXIST)
        self.filename = key

    def __reduce__(self) -> tuple[type[FileConflictError], tuple[str, int]]:
        return type(self), (self.key, self.version)

    def __str__(self) -> str:
        return f"{self.key!r} already exists: remove it, or write with mode 'wb' to replace it"


class NoSpaceError(StoreFullError, OSError):
    """The servers have no space for the file. Nothing was written."""


class StaleFileError(ReplacedError, OSError):
    """The file was replaced or removed while it was open for reading."""


class FolderError(IsADirectoryError, FileNotFoundError):
    """The path names a folder. No object has that key, so this is also a `FileNotFoundError`."""


def not_found(key: str) -> FileNotFoundError:
    """Returns the exception for a path that names nothing."""
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), key)


@contextmanager
def write_errors(key: str, *, is_new: bool) -> Iterator[None]:
    """Translates the client's exceptions during a write."""
    try:
        yield
    except ConflictError as error:
        if is_new:
            raise FileConflictError(key, error.version) from None
        raise
    except StoreFullError as error:
        raise NoSpaceError(errno.ENOSPC, str(error), key) from None
