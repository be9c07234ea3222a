"""The exceptions of the file system. Each is an `OSError` of the usual kind, and also what the client raises."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

from .errors import ConflictError, ReplacedError, StoreFullError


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
