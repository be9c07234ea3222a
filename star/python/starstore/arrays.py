"""Stores numpy arrays as objects in the `.npy` format, and reads them without a copy."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from . import formats, npy
from .buffers import aligned_view, array_bytes
from .errors import FormatError
from .npy import MAGIC as MAGIC

if TYPE_CHECKING:
    from typing import Unpack

    from numpy.typing import DTypeLike, NDArray
    from typing_extensions import Buffer

    from ._native import Object
    from .client import Client
    from .options import WriteOptions


def parts(array: NDArray[Any]) -> list[Buffer]:
    """Returns the header and the data of an array's `.npy` file. Contiguous data is not copied.

    Raises `TypeError` for an array that would not be read back as it is.
    """
    import numpy as np

    if isinstance(array, list | tuple) and any(issubclass(kind, np.ma.MaskedArray) for kind in set(map(type, array))):
        raise TypeError("set_array cannot store the masks of the arrays in this list: use set_object(key, array)")
    source = array
    array = np.asanyarray(array)
    if _lost_column_types(source, array):
        raise TypeError(
            f"set_array would convert the values of this {type(source).__name__} to {array.dtype}: "
            "use set_object(key, value), or to_numpy() to accept that"
        )
    if array.dtype.hasobject:
        raise TypeError(
            "set_array cannot store an array of Python objects or of variable-length strings: "
            "use set_object(key, array)"
        )
    kind = np.ndarray if type(array) is np.memmap else type(array)
    if kind not in (np.ndarray, np.recarray, np.matrix):
        raise TypeError(
            f"set_array cannot store a {kind.__name__}, because the .npy format has no place for a mask or other "
            "attributes: use set_object(key, array), or numpy.asarray(array) to store only the data"
        )
    # Fortran-ordered arrays keep their order, which avoids a transposing copy.
    fortran_order = array.flags.f_contiguous and not array.flags.c_contiguous
    try:
        head = npy.encode(array.dtype, fortran_order, array.shape, kind.__name__)
    except ValueError as error:
        raise TypeError(f"set_array cannot store this array, because {error}: use set_object(key, array)") from error
    return [head, array_bytes(array.T if fortran_order else array)]


def _lost_column_types(source: object, array: NDArray[Any]) -> bool:
    """Returns whether a table or column, as of pandas or polars, became floats although it had integers."""
    if source is array or array.dtype.kind not in "fc" or not hasattr(source, "to_numpy"):
        return False
    types = getattr(source, "dtypes", ()) if hasattr(source, "columns") else [getattr(source, "dtype", array.dtype)]
    return any("int" in str(kind).lower() for kind in types)


def write(client: Client, key: str, array: NDArray[Any], **options: Unpack[WriteOptions]) -> int:
    """Writes an array, and returns the new version."""
    return client.set_parts(key, parts(array), **options)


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
    if view[: len(MAGIC)] != MAGIC:
        if other := formats.recognize(view, as_bytes=dtype is not None and np.dtype(dtype).itemsize == 1):
            raise FormatError(f"{key!r} is {other.name}, and not one array: read it with {other.reader}")
        if dtype is None:
            raise FormatError(
                f"{key!r} was not written by set_array: give dtype, and shape if it has several dimensions"
            )
        return read_raw(aligned_view(found, writable=writable), key, dtype, shape)
    if writable:
        view = memoryview(found.draft())
    try:
        header = npy.decode(view)
        # More bytes are valid: repeated calls of `numpy.save` append arrays to one file.
        if header.data_bytes > (available := len(view) - header.data_offset):
            raise ValueError(f"its header describes {header.data_bytes} bytes of data, and only {available} follow")
        array: NDArray[Any] = np.ndarray(header.shape, header.dtype, view, header.data_offset, order=header.order)
        if not array.flags.aligned:
            view = aligned_view(found, writable=writable)
            array = np.ndarray(header.shape, header.dtype, view, header.data_offset, order=header.order)
    except ValueError as error:
        raise FormatError(
            f"{key!r} cannot be read as an array, because {error}: write it again, or read its bytes with get()"
        ) from error
    if dtype is not None and np.dtype(dtype) != array.dtype:
        raise FormatError(
            f"{key!r} is an array of {array.dtype}, and not of {np.dtype(dtype)}: omit dtype, and convert the result "
            "with astype(). For the bytes of its .npy file, use get()"
        )
    if shape is not None:
        try:
            array = array.reshape(shape)
        except ValueError as error:
            raise FormatError(
                f"{key!r} is an array of shape {array.shape}, which does not fit {shape}: correct or omit shape"
            ) from error
        # numpy copies a Fortran-ordered array for most shapes.
        array.flags.writeable = writable
    is_plain = header.class_name == "ndarray" or (header.class_name == "matrix" and array.ndim != 2)
    return array if is_plain else array.view(getattr(np, header.class_name))


def read_raw(view: memoryview, key: str, dtype: DTypeLike, shape: tuple[int, ...] | None) -> NDArray[Any]:
    """Returns all bytes of an object as an array of the caller's dtype and shape."""
    import numpy as np

    dtype = np.dtype(dtype)
    if dtype.hasobject:
        raise FormatError(f"{key!r} cannot be read with dtype {dtype}, whose items are pointers: use get_object()")
    try:
        array: NDArray[Any] = np.frombuffer(view, dtype=dtype)
        return array if shape is None else array.reshape(shape)
    except ValueError as error:
        raise FormatError(
            f"the {len(view)} bytes of {key!r} do not fit the dtype and shape ({error}): correct them"
        ) from error
