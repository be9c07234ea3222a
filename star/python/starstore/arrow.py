"""Stores Arrow tables in the IPC format, and reads them without a copy. Needs pyarrow."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .buffers import aligned_view
from .errors import FormatError

if TYPE_CHECKING:
    from typing import Unpack

    import pyarrow as pa
    from typing_extensions import Buffer

    from ._native import Object
    from .client import Client
    from .options import WriteOptions

FILE_MAGIC = b"ARROW1"
STREAM_START = b"\xff\xff\xff\xff"
STREAM_END = STREAM_START + bytes(4)


class Collector:
    """A file that keeps what is written to it. pyarrow passes it the columns' buffers without copying them."""

    closed = False

    def __init__(self) -> None:
        self.parts: list[Buffer] = []

    def write(self, data: Buffer) -> None:
        self.parts.append(data)


def parts(table: object) -> list[Buffer]:
    """Returns the pieces of a table's IPC file. The columns are not copied."""
    import pyarrow as pa

    arrow_table = table if isinstance(table, pa.Table) else pa.table(table)
    try:
        arrow_table.validate(full=True)
    except pa.ArrowException as error:
        raise ValueError(f"the table is not valid ({error}), so get_table would refuse it: correct it") from error

    def collect(new_writer: type[pa.ipc.RecordBatchFileWriter]) -> list[Buffer]:
        file = Collector()
        with new_writer(pa.PythonFile(file, mode="w"), arrow_table.schema) as writer:
            writer.write_table(arrow_table)
        return file.parts

    try:
        return collect(pa.ipc.RecordBatchFileWriter)
    except pa.ArrowInvalid:
        # Only the stream format lets the chunks of a column have different dictionaries.
        return collect(pa.ipc.RecordBatchStreamWriter)


def set_table(client: Client, key: str, table: object, **options: Unpack[WriteOptions]) -> int:
    """Stores a table, and returns the new version.

    `table` is a `pyarrow.Table`, or anything that `pyarrow.table` accepts, such as a DataFrame of polars or pandas.
    """
    return client.set_parts(key, parts(table), **options)


def read(found: Object, key: str) -> pa.Table:
    """Returns a table that is backed by the object's memory."""
    import pyarrow as pa

    view = aligned_view(found, writable=False)
    is_file = view[: len(FILE_MAGIC)] == FILE_MAGIC
    # A stream that is cut off between two batches would otherwise pass for a shorter table.
    if not is_file and (view[: len(STREAM_START)] != STREAM_START or view[-len(STREAM_END) :] != STREAM_END):
        raise FormatError(f"{key!r} is not a complete Arrow IPC file or stream: write it with set_table()")
    try:
        table = (pa.ipc.open_file if is_file else pa.ipc.open_stream)(pa.py_buffer(view)).read_all()
        # Arrow trusts offsets and dictionary indices, so a wrong one would crash a later operation.
        table.validate(full=True)
    except (pa.ArrowException, OSError, ValueError) as error:
        raise FormatError(f"{key!r} is not a valid Arrow table ({error}): write it again with set_table()") from error
    return table


def get_table(client: Client, key: str) -> pa.Table:
    """Returns an Arrow IPC file or stream as a table, without a copy unless it is compressed.

    For polars, pass the result to `polars.from_arrow(table, rechunk=False)`. Raises `KeyError` without an object.
    """
    return read(client[key], key)
