"""Views of the bytes of objects, arrays and tensors."""

from __future__ import annotations

import ctypes
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from ._native import Object

#: The largest alignment that an element type needs. Shared memory and drafts have it.
ELEMENT_ALIGN = 16


def aligned_view(found: Object, *, writable: bool) -> memoryview:
    """Returns the object's bytes at an address that suits every element type. A writable view is copy-on-write."""
    if writable:
        return memoryview(found.draft())
    view = memoryview(found)
    if found.in_place:
        return view
    try:
        import numpy as np
    except ImportError:
        return view
    # A copy that came over TCP can start anywhere in its message.
    if np.frombuffer(view, np.uint8).ctypes.data % ELEMENT_ALIGN:
        return memoryview(found.draft()).toreadonly()
    return view


def array_bytes(array: NDArray[Any]) -> memoryview:
    """Returns the bytes of an array in C order. Only an array that is not C-contiguous is copied."""
    import numpy as np

    if not array.nbytes:
        return memoryview(b"")
    # Times and the types of ml_dtypes do not support the buffer protocol themselves.
    return memoryview(np.ascontiguousarray(array).reshape(-1).view(np.uint8))


def bytes_at(address: int, size: int, owner: object) -> memoryview:
    """Returns a view of memory that belongs to `owner`, and keeps `owner` alive. The caller must only read it."""
    if not size:
        return memoryview(bytearray())
    memory: Any = (ctypes.c_ubyte * size).from_address(address)
    memory.owner = owner
    return memoryview(memory).cast("B")
