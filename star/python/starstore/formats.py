"""Recognizes objects that hold several arrays behind a header, so that `get_array` never returns it as numbers."""

from __future__ import annotations

import struct
import warnings
from typing import NamedTuple

from . import objects, tensorfile

ARROW_MAGIC = b"ARROW1\0\0"
ARROW_CONTINUATION = b"\xff" * 4
ZIP_MAGIC = b"PK\3\4"
#: Begins the last 22 bytes of an archive without a comment.
ZIP_END_MAGIC = b"PK\5\6"


class Format(NamedTuple):
    """A format, and the call that reads it."""

    name: str
    reader: str


def recognize(view: memoryview, *, as_bytes: bool) -> Format | None:
    """Returns the format of an object, or `None` for raw data. `as_bytes` allows formats of other programs."""
    start = bytes(view[:9])
    if start.startswith(objects.MAGIC):
        return Format("a value of set_object", "get_object()")
    if start.startswith(ARROW_MAGIC) or (start.startswith(ARROW_CONTINUATION) and is_arrow_stream(view)):
        return Format("an Arrow table", "starstore.arrow.get_table()")
    if start[8:] == b"{" and is_safetensors(view):
        return Format("a safetensors file", "starstore.tensors.get_numpy()")
    if not as_bytes and start.startswith(ZIP_MAGIC) and view[-22:-18] == ZIP_END_MAGIC:
        return Format("a ZIP archive, as of numpy.savez or torch.save", "that library, from io.BytesIO(store[key])")
    return None


def is_safetensors(view: memoryview) -> bool:
    """Returns whether an object has a valid safetensors header."""
    try:
        with warnings.catch_warnings(action="ignore"):
            entries, _ = tensorfile.decode(view)
    except ValueError:
        return False
    return bool(entries) or 8 + int.from_bytes(view[:8], "little") == len(view)


def is_arrow_stream(view: memoryview) -> bool:
    """Returns whether an object begins with Arrow's schema message. Raw integers often begin with -1 too."""
    try:
        # The message is a FlatBuffers table. Its first two fields are the format's version and the message's type.
        length, table = struct.unpack_from("<II", view, 4)
        message = view[8 : 8 + length]
        (distance,) = struct.unpack_from("<i", message, table)
        version_at, type_at = struct.unpack_from("<HH", message, max(table - distance, 0) + 4)
        version, kind = struct.unpack_from("<h", message, table + version_at)[0], message[table + type_at]
    except (struct.error, IndexError):
        return False
    return len(message) == length and length % 8 == 0 and version in (3, 4) and kind == 1
