"""Stores numpy arrays as objects in the `.npy` format, and reads them without a copy."""

from __future__ import annotations

import io
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Literal

from .errors import FormatError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import DTypeLike, NDArray

    from ._native import Client, Object

MAGIC = b"\x93NUMPY"
HEAD = 128


def write(client: Client, key: str, array: NDArray[Any], *, if_version: int | None, if_absent: bool) -> int:
    """Writes an array, directly into shared memory where possible, and returns the new version."""
    import numpy as np

    array = np.asanyarray(array)
    if array.dtype.hasobject:
        raise TypeError("set_array cannot store an array of Python objects: use set_object(key, array)")
    header = io.BytesIO()
    # Fortran-ordered arrays keep their order, which avoids a transposing copy.
    fortran_order = array.flags.f_contiguous and not array.flags.c_contiguous
    description = {
        "descr": np.lib.format.dtype_to_descr(array.dtype),
        "fortran_order": fortran_order,
        "shape": array.shape,
    }
    np.lib.format.write_array_header_1_0(header, description)
    head = header.getvalue()
    room = client.create(key, len(head) + array.nbytes)
    with memoryview(room) as view:
        view[: len(head)] = head
        target = np.frombuffer(view, dtype=np.uint8, offset=len(head))
        source = array.T if fortran_order else array
        if array.nbytes:
            np.copyto(target.view(array.dtype).reshape(source.shape), source)
        del target
    return room.seal(if_version=if_version, if_absent=if_absent)


def read(
    found: Object,
    key: str,
    *,
    writable: bool,
    dtype: DTypeLike | None,
    shape: tuple[int, ...] | None,
) -> NDArray[Any]:
    """Returns an array that is backed by the object's memory."""
    import numpy as np

    view = memoryview(found)
    # numpy's type stubs accept a memoryview, but not an arbitrary buffer.
    buffer = memoryview(found.draft()) if writable else view
    if dtype is not None:
        array: NDArray[Any] = np.frombuffer(buffer, dtype=dtype)
        return array if shape is None else array.reshape(shape)
    # Most headers fit into the first HEAD bytes.
    described = describe(bytes(view[:HEAD]))
    if isinstance(described, int):
        described = describe(bytes(view[:described]))
    if described is None or isinstance(described, int):
        raise FormatError(f"{key!r} was not written by set_array: give dtype, and shape if it has several dimensions")
    stored_dtype, order, dimensions, data_offset = described
    return np.ndarray(dimensions, stored_dtype, buffer, data_offset, order=order)


@lru_cache(maxsize=1024)
def describe(head: bytes) -> tuple[np.dtype[Any], Literal["C", "F"], tuple[int, ...], int] | int | None:
    """Parses an `.npy` header, and returns the dtype, order, shape and data offset.

    Returns the header's length if `head` is too short, and `None` if the data is not an `.npy` file.
    """
    import numpy as np

    if not head.startswith(MAGIC) or len(head) < 12:
        return None
    # Version 1 has two bytes for the length, later ones have four.
    prefix_bytes = 10 if head[6] == 1 else 12
    data_offset = prefix_bytes + int.from_bytes(head[8:prefix_bytes], "little")
    if data_offset > len(head):
        return data_offset if len(head) == HEAD else None
    file = io.BytesIO(head)
    version = np.lib.format.read_magic(file)
    read_header = np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
    shape, fortran_order, stored_dtype = read_header(file)
    return stored_dtype, "F" if fortran_order else "C", shape, data_offset
