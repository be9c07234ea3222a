"""Files that replace an object when they are closed, and transactions of such files."""

from __future__ import annotations

import dis
import io
import logging
import os
import sys
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, TYPE_CHECKING, Any, Unpack

from fsspec.transaction import Transaction

from .errors import write_errors
from .file_reads import seek_target

if TYPE_CHECKING:
    from ._native import Writer
    from .client import Client
    from .options import WriteOptions

#: How much of a new file is kept in memory. A writer can seek in a file of up to this size at any time.
BUFFER_BYTES = 64 << 20
_COPY_BYTES = 4 << 20

_log = logging.getLogger("starstore")


class NewFile(io.BufferedIOBase):
    """A file that is stored as an object when it is closed. Until then, and after any failure, the old object stays.

    The first `block_size` bytes are buffered, then the file streams to the servers. A file whose writer has used `seek`
    by then continues in a temporary file instead, because formats such as ZIP and HDF5 go back to earlier bytes.
    """

    def __init__(
        self,
        client: Client,
        key: str,
        *,
        is_new: bool = False,
        autocommit: bool = True,
        block_size: int = BUFFER_BYTES,
        **options: Unpack[WriteOptions],
    ) -> None:
        self.client = client
        self.key = key
        self.path = key
        self.autocommit = autocommit
        self.blocksize = block_size
        self.is_new = is_new or options.get("if_absent", False)
        self.mode = "xb" if is_new else "wb"
        #: Whether the program has called `close`, `commit` or `discard`, or has been told of a failure.
        self.is_finished = False
        self._options: WriteOptions = {**options, "if_absent": self.is_new}
        self._buffer: IO[bytes] | None = io.BytesIO()
        self._writer: Writer | None = None
        self._sent = 0
        self._seeks = False
        self._is_stored = False
        self._process = self._last_writer = os.getpid()
        # A file may be opened inside an exception handler. That exception says nothing about the file.
        self._earlier_error = sys.exception()

    def __repr__(self) -> str:
        return f"<starstore file {self.key!r}, mode {self.mode!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError(f"cannot pickle {self.key!r} while it is open for writing: pass its path instead")

    @property
    def is_discarded(self) -> bool:
        """Whether the bytes are gone without having been stored."""
        return self._buffer is None and self._writer is None and not self._is_stored

    def writable(self) -> bool:
        """Returns `True`."""
        return True

    def seekable(self) -> bool:
        """Returns whether all bytes are still on this machine."""
        return self._buffer is not None

    def readable(self) -> bool:
        """Returns whether all bytes are still on this machine."""
        return self._buffer is not None

    def tell(self) -> int:
        """Returns the current position."""
        self._check_open()
        return self._sent if self._buffer is None else self._buffer.tell()

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Changes the position, and returns the new one."""
        self._check_open()
        if self._buffer is None and seek_target(offset, whence, self._sent, self._sent) == self._sent:
            return self._sent
        return self._random_access().seek(offset, whence)

    def truncate(self, size: int | None = None) -> int:
        """Cuts the file at `size`, by default at the current position."""
        return self._random_access().truncate(size)

    def read(self, size: int | None = -1) -> bytes:
        """Reads back what was written."""
        return self._random_access().read(-1 if size is None else size)

    def read1(self, size: int = -1) -> bytes:
        """Does the same as `read`."""
        return self.read(size)

    def getvalue(self) -> bytes:
        """Returns all that was written."""
        buffer = self._random_access()
        position = buffer.tell()
        buffer.seek(0)
        value = buffer.read()
        buffer.seek(position)
        return value

    def write(self, data: Any) -> int:  # noqa: ANN401
        """Writes the bytes of any buffer, and returns their number. A failure discards the file."""
        self._check_open()
        view = _bytes_of(data)
        self._last_writer = os.getpid()
        # Not `_guarded`, which would take most of the time of a small write.
        try:
            if isinstance(self._buffer, io.BytesIO) and self._buffer.tell() + len(view) > self.blocksize:
                self._leave_memory(self._buffer)
            if self._buffer is not None:
                _write_all(self._buffer, view)
            else:
                self._sent += self._stream().write(view)
        except BaseException:
            with self._guarded():
                raise
        return len(view)

    def close(self) -> None:
        """Stores the file, or leaves that to `commit` in a transaction.

        During a new exception the file may be incomplete, so this discards it and raises `OSError`. A `with` block
        that ends with an exception raises only that one.
        """
        if self.closed:
            return
        # `fsspec.open`, text files and `finally` blocks only call `close`, so this is the only sign of their failure.
        error = sys.exception()
        if self._last_writer != os.getpid():
            # A forked child only closes what it has inherited. The parent decides whether the file is complete.
            self.discard()
        elif error is not None and error is not self._earlier_error:
            self.discard()
            message = f"{self.key!r} was not stored, because it was closed during {type(error).__name__}"
            if not _is_leaving_with_block():
                raise OSError(f"{message}. To store it anyway, call commit() on the binary file instead") from error
            _log.warning("%s", message)
        elif self.autocommit:
            self.commit()
        else:
            with self._guarded():
                self._stream()
            self._mark_closed()

    def commit(self) -> None:
        """Closes and stores the file. Does nothing if it is already stored, and raises `ValueError` if discarded."""
        if self._is_stored:
            return
        if self.is_discarded:
            raise ValueError(f"{self.key!r} was discarded, so it cannot be stored: write it again")
        with self._guarded():
            self._stream().commit()
        self._is_stored = True
        self._writer = None
        self._mark_closed()

    def discard(self) -> None:
        """Closes the file without storing it."""
        buffer = self._buffer
        writer = self._writer
        self._buffer = None
        self._writer = None
        self._mark_closed()
        if buffer is not None:
            buffer.close()
        if writer is not None and self._process == os.getpid():
            writer.abort()

    def __exit__(self, *error: object) -> None:
        if error[0] is None:
            self._earlier_error = sys.exception()
            self.close()
        elif not self.closed:
            self.discard()

    def __del__(self) -> None:
        self._dealloc_warn(self)

    def _dealloc_warn(self, source: object) -> None:
        """Discards a file that nobody closed. The wrappers of `io` call this before `close` when they are collected."""
        if not self.closed and hasattr(self, "_process"):
            self.discard()
            self.is_finished = False
            if self._process == os.getpid():
                _log.warning("%r was not stored, because it was never closed. Use a `with` block", self.key)

    def _mark_closed(self) -> None:
        self.is_finished = True
        self._earlier_error = None
        super().close()

    def _check_open(self) -> None:
        if self.closed:
            raise ValueError("I/O operation on closed file")

    @contextmanager
    def _guarded(self) -> Iterator[None]:
        """Discards the file after a failure, because bytes may be missing from it."""
        try:
            with write_errors(self.key, is_new=self.is_new):
                yield
        except BaseException:
            self.discard()
            raise

    def _random_access(self) -> IO[bytes]:
        self._check_open()
        if self._buffer is None:
            # The writer wanted to correct earlier bytes, so the file would be wrong as it is.
            self.discard()
            raise io.UnsupportedOperation(
                f"{self.key!r} was discarded: its first {self._sent} bytes were already sent, and cannot be read or "
                "changed. Call seek(0) before the first write to keep the file in a temporary file until it is closed"
            )
        self._seeks = True
        return self._buffer

    def _leave_memory(self, memory: io.BytesIO) -> None:
        if not self._seeks:
            self._stream()
            return
        # Unbuffered, so that a forked process has nothing to flush into it.
        self._buffer = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        _write_all(self._buffer, memory.getbuffer())
        self._buffer.seek(memory.tell())

    def _stream(self) -> Writer:
        """Returns the writer. The first call starts it with the buffered bytes."""
        if self._writer is None:
            assert self._buffer is not None
            self._process = os.getpid()
            self._writer = self.client.writer(self.key, **self._options)
            with self._buffer as buffer:
                buffer.seek(0)
                while part := buffer.read(_COPY_BYTES):
                    self._sent += self._writer.write(part)
            self._buffer = None
        elif self._process != os.getpid():
            raise OSError(f"{self.key!r} is being written by the parent process: open files after the fork")
        return self._writer


class CompressedFile(io.BufferedIOBase):
    """Writes through a compressor, and closes the file with it. Most compressors leave their file open."""

    def __init__(self, compressor: IO[bytes], file: NewFile) -> None:
        self._compressor = compressor
        self._file = file

    def writable(self) -> bool:
        """Returns `True`."""
        return True

    def tell(self) -> int:
        """Returns the position in the uncompressed bytes."""
        return self._compressor.tell()

    def write(self, data: Any) -> int:  # noqa: ANN401
        """Compresses and writes the bytes of any buffer."""
        view = _bytes_of(data)
        self._compressor.write(view)
        return len(view)

    def close(self) -> None:
        """Ends the compressed data, and closes the file."""
        if self.closed:
            return
        super().close()
        if self._file.closed:
            # The compressor tries to write its end into the discarded file.
            with suppress(ValueError):
                self._compressor.close()
            return
        try:
            self._compressor.close()
        except BaseException:
            self._file.discard()
            raise
        self._file.close()

    def __del__(self) -> None:
        self._dealloc_warn(self)
        self.close()

    def _dealloc_warn(self, source: object) -> None:
        self._file._dealloc_warn(source)


class FileTransaction(Transaction):  # type: ignore[misc]
    """Stores its files one after the other when it ends, or none of them after an exception."""

    def complete(self, commit: bool = True) -> None:
        """Stores or discards the files. A file that was not closed may be incomplete, and fails the transaction."""
        unclosed = [file.key for file in self.files if isinstance(file, NewFile) and not file.is_finished]
        # The program has discarded these itself, or was told of their failure.
        for file in [file for file in self.files if isinstance(file, NewFile) and file.is_discarded]:
            self.files.remove(file)
        super().complete(commit=commit and not unclosed)
        if commit and unclosed:
            raise ValueError(f"the transaction stored nothing, because {unclosed[0]!r} was not closed: close it first")


def _is_leaving_with_block() -> bool:
    """Returns whether a caller is a `with` statement that passes an exception to `__exit__`.

    The wrappers of `io`, fsspec and pandas only call `close` there, so the stack is the only sign of it.
    """
    instructions = (frame.f_code.co_code[frame.f_lasti] for frame, _ in traceback.walk_stack(sys._getframe()))
    return dis.opmap["WITH_EXCEPT_START"] in instructions


def _bytes_of(data: Any) -> memoryview:  # noqa: ANN401
    view = memoryview(data)
    # The names of a structure's fields are between colons.
    if "O" in view.format and "O" in "".join(view.format.split(":")[::2]):
        raise TypeError("cannot write an array of Python objects, which holds only addresses: pickle it instead")
    return view.cast("B") if view.c_contiguous and view.nbytes else memoryview(view.tobytes())


def _write_all(file: IO[bytes], view: memoryview) -> None:
    while view:
        view = view[file.write(view) :]
