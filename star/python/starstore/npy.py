"""Encodes and validates the header of an `.npy` file, in the format's versions 1.0, 2.0 and 3.0.

The format cannot name the types of `ml_dtypes`, or an array's class. A comment after the header's dictionary does, such
as `# starstore: ml_dtypes.bfloat16 ndarray`. `numpy.load` ignores it.
"""

from __future__ import annotations

import ast
import math
import re
import sys
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

if TYPE_CHECKING:
    import numpy as np

MAGIC = b"\x93NUMPY"
ALIGN = 64
#: Enough for about 30,000 fields. Parsing takes a few hundred times the header's length in memory.
HEADER_BYTES_MAX = 1 << 20
CACHED_HEADER_BYTES_MAX = 16 << 10
#: Only these type strings reach numpy, which divides by zero for others, such as `M8[s/0]`.
TYPE_STRING = re.compile(r"[<>|=]?(\?|[biufcSUV]\d{1,10}|[mM]8(\[([1-9]\d{0,8})?([YMWDhm]|[munpfa]?s)\])?)", re.ASCII)
OBJECT_TYPE_STRING = re.compile(r"[<>|=]?O\d*")
COMMENT = re.compile(r"\} # starstore: (?:-|ml_dtypes\.(\w+)) (ndarray|recarray|matrix)\s*\Z")


class Header(NamedTuple):
    """What a header says about its array."""

    dtype: np.dtype[Any]
    order: Literal["C", "F"]
    shape: tuple[int, ...]
    data_offset: int
    data_bytes: int
    #: The name of the array's class in numpy.
    class_name: str


def encode(dtype: np.dtype[Any], fortran_order: bool, shape: tuple[int, ...], class_name: str) -> bytes:
    """Returns the header of an array. Raises `ValueError` if a reader would not get the same dtype from it."""
    import numpy as np

    extended = dtype.type.__module__ == "ml_dtypes"
    descr = f"|V{dtype.itemsize}" if extended else with_plain_strings(np.lib.format.dtype_to_descr(dtype))
    text = f"{{'descr': {descr!r}, 'fortran_order': {fortran_order}, 'shape': {shape!r}, }}"
    if extended or class_name != "ndarray":
        text += f" # starstore: {'ml_dtypes.' + dtype.type.__name__ if extended else '-'} {class_name}"
    try:
        body = text.encode("latin-1")
        version = 1 if len(body) + ALIGN < 1 << 16 else 2
    except UnicodeEncodeError:
        body = text.encode()
        version = 3
    length_bytes = 2 if version == 1 else 4
    body += b" " * (-(8 + length_bytes + len(body) + 1) % ALIGN) + b"\n"
    head = MAGIC + bytes([version, 0]) + len(body).to_bytes(length_bytes, "little") + body
    if decode(memoryview(head)).dtype != dtype:
        raise ValueError("the .npy format cannot describe its dtype")
    return head


def with_plain_strings(descr: object) -> object:
    """Converts field names to `str`, because the `repr` of a subclass such as `numpy.str_` is not a literal."""
    if isinstance(descr, list | tuple):
        return type(descr)(map(with_plain_strings, descr))
    return str(descr) if isinstance(descr, str) else descr


def decode(file: memoryview) -> Header:
    """Parses the header at the start of `file`, which begins with `MAGIC`. Raises `ValueError` with the reason."""
    start = bytes(file[:12])
    if len(start) < 12:
        raise ValueError("its header is cut off")
    if start[6] not in (1, 2, 3) or start[7]:
        raise ValueError(f"it has the unknown format version {start[6]}.{start[7]}")
    text_offset = 10 if start[6] == 1 else 12
    data_offset = text_offset + int.from_bytes(start[8:text_offset], "little")
    if data_offset > len(file):
        raise ValueError("its header is cut off")
    if data_offset > HEADER_BYTES_MAX:
        raise ValueError(f"its header has {data_offset} bytes, and the limit is {HEADER_BYTES_MAX}")
    text = str(file[text_offset:data_offset], "utf-8" if start[6] == 3 else "latin-1")
    header = (parse_cached if data_offset <= CACHED_HEADER_BYTES_MAX else parse)(text, data_offset, start[6])
    if header.dtype.names is None:
        return header
    # A program can rename the fields of a dtype in place, so it gets a copy of the cached one.
    return header._replace(dtype=header.dtype.newbyteorder("|"))


def parse(text: str, data_offset: int, version: int) -> Header:
    """Parses and validates the text of a header."""
    import numpy as np

    fields = evaluate(text, version)
    if not isinstance(fields, dict) or fields.keys() != {"descr", "fortran_order", "shape"}:
        raise ValueError("its header does not have exactly the keys descr, fortran_order and shape")
    shape = fields["shape"]
    fortran_order = fields["fortran_order"]
    if not isinstance(fortran_order, bool):
        raise ValueError("its fortran_order is neither True nor False")
    check_shape(shape)
    check_descr(fields["descr"])
    try:
        dtype = np.lib.format.descr_to_dtype(fields["descr"])
    except (TypeError, ValueError, OverflowError) as error:
        raise ValueError(f"numpy rejects its dtype ({error})") from error
    check_layout(dtype)
    extended_name, class_name = comment.groups() if (comment := COMMENT.search(text)) else (None, "ndarray")
    if extended_name:
        dtype = extended_dtype(extended_name, dtype)
    if class_name == "matrix" and len(shape) != 2:
        raise ValueError("it is a matrix, but does not have two dimensions")
    data_bytes = math.prod(shape) * dtype.itemsize
    return Header(dtype, "F" if fortran_order else "C", shape, data_offset, data_bytes, class_name)


parse_cached = lru_cache(maxsize=1024)(parse)


def evaluate(text: str, version: int) -> object:
    """Evaluates a Python literal."""
    try:
        try:
            return ast.literal_eval(text)
        except SyntaxError:
            if version == 3:
                raise
            # Python 2 wrote shapes such as `(3L, 4L)`. The group keeps quoted field names as they are.
            return ast.literal_eval(re.sub(r"('[^']*')|(?<=\d)L(?=[,)])", r"\1", text))
    except (SyntaxError, ValueError, TypeError, OverflowError, MemoryError, RecursionError) as error:
        raise ValueError("its header is not a Python literal") from error


def check_shape(shape: object) -> None:
    """Raises `ValueError` unless `shape` is a tuple of lengths whose product numpy can represent."""
    if not isinstance(shape, tuple) or len(shape) > 64 or any(type(n) is not int or n < 0 for n in shape):
        raise ValueError("its shape is not a list of at most 64 lengths")
    if math.prod(filter(None, shape)) > sys.maxsize:
        raise ValueError("its shape is too large")


def check_descr(descr: object) -> None:
    """Raises `ValueError` unless `descr` describes plain data in the way that numpy writes it."""
    if isinstance(descr, str):
        if OBJECT_TYPE_STRING.fullmatch(descr):
            raise ValueError("it holds pickled Python objects, which only numpy.load(allow_pickle=True) reads")
        if not TYPE_STRING.fullmatch(descr):
            raise ValueError(f"its dtype {descr[:40]!r} is not one of numpy's own")
        return
    if not isinstance(descr, list):
        raise ValueError("its dtype is neither a type string nor a list of fields")
    for field in descr:
        if not isinstance(field, tuple | list) or len(field) not in (2, 3):
            raise ValueError("its dtype has a field that is not a name, a type and an optional shape")
        kind = field[1]
        # An array of arrays is described as `(type, shape)`.
        while isinstance(kind, tuple) and len(kind) == 2:
            check_shape(kind[1])
            kind = kind[0]
        check_descr(kind)
        if len(field) == 3:
            check_shape(field[2])


def check_layout(dtype: np.dtype[Any]) -> None:
    """Raises `ValueError` if a field lies outside its item, as it can after an integer overflow in numpy."""
    if dtype.itemsize < 0 or dtype.itemsize != dtype.base.itemsize * math.prod(dtype.shape):
        raise ValueError("its dtype is too large")
    if dtype.subdtype:
        check_layout(dtype.subdtype[0])
    for kind, offset, *_ in (dtype.fields or {}).values():
        check_layout(kind)
        if not 0 <= offset <= dtype.itemsize - kind.itemsize:
            raise ValueError("its dtype is too large")


def extended_dtype(name: str, stored: np.dtype[Any]) -> np.dtype[Any]:
    """Returns the type `ml_dtypes.<name>`, whose items are stored as `stored`."""
    import numpy as np

    try:
        import ml_dtypes
    except ImportError as error:
        raise TypeError(f"the array has type {name}, which numpy does not support: pip install ml_dtypes") from error
    kind = getattr(ml_dtypes, name, None)
    if not isinstance(kind, type) or not issubclass(kind, np.generic):
        raise ValueError(f"this version of ml_dtypes has no type {name[:40]!r}")
    if stored != np.dtype(f"V{np.dtype(kind).itemsize}"):
        raise ValueError(f"its items do not have the size of {name}")
    return np.dtype(kind)
