"""Stores Python values with pickle protocol 5. Out-of-band buffers, such as arrays, are read without a copy.

    magic STARPKL1 | number of buffers | length of the pickle, and of each buffer | pickle | buffers

Numbers are 64-bit little-endian. Each buffer is aligned to 64 bytes.
"""

from __future__ import annotations

import pickle
import struct
from typing import TYPE_CHECKING, Any

from .errors import FormatError

if TYPE_CHECKING:
    from ._native import Client, Object

MAGIC = b"STARPKL1"
ALIGN = 64


def aligned(at: int) -> int:
    """Rounds an offset up to the buffer alignment."""
    return -(-at // ALIGN) * ALIGN


def write(client: Client, key: str, value: object, *, if_version: int | None, if_absent: bool) -> int:
    """Pickles a value, directly into shared memory where possible, and returns the new version."""
    buffers: list[pickle.PickleBuffer] = []
    data = pickle.dumps(value, protocol=5, buffer_callback=buffers.append)
    parts = [memoryview(data), *(buffer.raw() for buffer in buffers)]
    head = MAGIC + struct.pack(f"<{len(parts) + 1}Q", len(buffers), *(part.nbytes for part in parts))
    offsets, end = [], len(head)
    for part in parts:
        offsets.append(end if part is parts[0] else aligned(end))
        end = offsets[-1] + part.nbytes
    room = client.create(key, end)
    with memoryview(room) as view:
        view[: len(head)] = head
        for at, part in zip(offsets, parts, strict=True):
            view[at : at + part.nbytes] = part
    return room.seal(if_version=if_version, if_absent=if_absent)


def read(found: Object, key: str, *, writable: bool) -> Any:  # noqa: ANN401
    """Unpickles a value whose buffers are backed by the object's memory."""
    view = memoryview(found.draft() if writable else found)
    if bytes(view[:8]) != MAGIC:
        raise FormatError(f"{key!r} was not written by set_object: read it with get() or get_array()")
    (count,) = struct.unpack_from("<Q", view, 8)
    lengths = struct.unpack_from(f"<{count + 1}Q", view, 16)
    end = 16 + 8 * (count + 1) + lengths[0]
    data, buffers = view[end - lengths[0] : end], []
    for length in lengths[1:]:
        at = aligned(end)
        end = at + length
        buffers.append(view[at:end])
    return pickle.loads(data, buffers=buffers)
