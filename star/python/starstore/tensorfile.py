"""Encodes and validates the header of a safetensors file.

    length of the header (64-bit little-endian) | header (JSON) | the tensors' data, without gaps

The format forbids tensors that overlap. Tied weights are therefore stored once, and the header's metadata lists their
other names under `TIED`.
"""

from __future__ import annotations

import json
import math
import sys
import warnings
from typing import Any, NamedTuple

from . import bounded_json
from .npy import check_shape

ALIGN = 64
#: The limit of the safetensors library.
HEADER_BYTES_MAX = 100_000_000
METADATA = "__metadata__"
TIED = "starstore.tied"
NOT_DENSE = (
    "this safetensors file has gaps, overlaps or trailing bytes, which the format forbids. It may be damaged: "
    "check it, and store it again with tensors.set()"
)


class Type(NamedTuple):
    """An element type, and its name in each library that has it."""

    bits: int
    numpy: str | None
    torch: str | None
    ml_dtypes: str | None = None


TYPES = {
    "BOOL": Type(8, "?", "bool"),
    **{f"U{bits}": Type(bits, f"<u{bits // 8}", f"uint{bits}") for bits in (8, 16, 32, 64)},
    **{f"I{bits}": Type(bits, f"<i{bits // 8}", f"int{bits}") for bits in (8, 16, 32, 64)},
    **{f"F{bits}": Type(bits, f"<f{bits // 8}", f"float{bits}") for bits in (16, 32, 64)},
    "C64": Type(64, "<c8", "complex64"),
    "BF16": Type(16, None, "bfloat16", "bfloat16"),
    "F8_E4M3": Type(8, None, "float8_e4m3fn", "float8_e4m3fn"),
    "F8_E4M3FNUZ": Type(8, None, "float8_e4m3fnuz", "float8_e4m3fnuz"),
    "F8_E5M2": Type(8, None, "float8_e5m2", "float8_e5m2"),
    "F8_E5M2FNUZ": Type(8, None, "float8_e5m2fnuz", "float8_e5m2fnuz"),
    "F8_E8M0": Type(8, None, "float8_e8m0fnu", "float8_e8m0fnu"),
    # These are packed, while ml_dtypes takes a byte for each element. An element of PyTorch's type is a pair of F4.
    "F4": Type(4, None, "float4_e2m1fn_x2"),
    "F6_E2M3": Type(6, None, None),
    "F6_E3M2": Type(6, None, None),
}


class Entry(NamedTuple):
    """A tensor in a file. `offset` counts from the start of the file."""

    name: str
    kind: str
    shape: list[int]
    offset: int
    length: int


class Source(NamedTuple):
    """A tensor to write."""

    kind: str
    shape: list[int]
    data: memoryview


def encode(tensors: dict[str, Source], tied: dict[str, str], metadata: dict[str, str]) -> list[memoryview]:
    """Returns the pieces of a file in which every tensor is aligned. `tied` maps further names to stored ones."""
    entries = [Entry(name, tensor.kind, tensor.shape, 0, len(tensor.data)) for name, tensor in tensors.items()]
    header, order = aligned_header(entries, tied, metadata)
    return [memoryview(header), *(tensors[entry.name].data for entry in order)]


def aligned_header(entries: list[Entry], tied: dict[str, str], metadata: dict[str, str]) -> tuple[bytes, list[Entry]]:
    """Returns the header of a file in which every tensor is aligned, and the entries in the order of their data."""
    # Gaps are forbidden, so the order provides the alignment: lengths with the largest power of two come first.
    order = sorted(entries, key=lambda entry: -math.gcd(entry.length, ALIGN))
    offsets = {}
    end = 0
    for entry in order:
        offsets[entry.name] = [end, end + entry.length]
        end += entry.length
    if tied:
        metadata = {**metadata, TIED: json.dumps(tied)}
    header: dict[str, object] = {METADATA: metadata} if metadata else {}
    for entry in entries:
        header[entry.name] = {"dtype": entry.kind, "shape": entry.shape, "data_offsets": offsets[entry.name]}
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-(8 + len(text)) % ALIGN)
    if len(text) > HEADER_BYTES_MAX:
        raise ValueError(f"the tensors need a header of over {HEADER_BYTES_MAX} bytes: store them under several keys")
    return len(text).to_bytes(8, "little") + text, order


def decode(file: memoryview, size: int | None = None) -> tuple[list[Entry], dict[str, str]]:
    """Returns a file's tensors, and the further names of tied ones. Raises `ValueError` with the reason.

    With the file's `size`, its header is enough.
    """
    size = len(file) if size is None else size
    end = 8 + int.from_bytes(file[:8], "little")
    if end > min(len(file), 8 + HEADER_BYTES_MAX):
        raise ValueError("it does not start with the length of a header")
    header = json_object(str(file[8:end], "utf-8"), "its header")
    metadata = header.pop(METADATA, None)
    if metadata is None:
        metadata = {}
    if not isinstance(metadata, dict) or not all(isinstance(value, str) for value in metadata.values()):
        raise ValueError("its metadata does not map names to strings")
    entries = [entry_of(name, fields, end) for name, fields in header.items()]
    is_dense = True
    for entry in sorted(entries, key=lambda entry: (entry.offset, entry.length)):
        is_dense &= entry.offset == end
        end = entry.offset + entry.length
        if end > size:
            raise ValueError(f"its header describes {end} bytes, and it has {size}")
    if not is_dense or end != size:
        # Not an error, because all tensors are readable, and such a file may be stored already.
        warnings.warn(NOT_DENSE, RuntimeWarning, stacklevel=2)
    tied = json_object(metadata.get(TIED, "{}"), "its list of tied weights")
    if not all(isinstance(stored, str) for stored in tied.values()):
        raise ValueError("its list of tied weights does not map names to names")
    # Other tools keep the metadata when they add or remove tensors, and the tensors themselves take precedence.
    return entries, {name: stored for name, stored in tied.items() if stored in header and name not in header}


def json_object(text: str, subject: str) -> dict[str, Any]:
    """Parses a JSON object in which no name occurs twice."""

    def unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        if len(members := dict(pairs)) != len(pairs):
            raise ValueError(f"{subject} has a name twice")
        return members

    def number(digits: str) -> int | None:
        # The format has no negative numbers, and `int` would accept `-0`.
        return None if digits.startswith("-") else int(digits)

    try:
        value = bounded_json.loads(text, object_pairs_hook=unique, parse_int=number)
    except (json.JSONDecodeError, RecursionError) as error:
        raise ValueError(f"{subject} is not JSON") from error
    if not isinstance(value, dict):
        raise ValueError(f"{subject} is not a JSON object")
    return value


def entry_of(name: str, fields: object, data_offset: int) -> Entry:
    """Validates the description of one tensor."""
    match fields:
        case {"dtype": str(kind), "shape": list(shape), "data_offsets": [begin, end]} if (
            type(begin) is int and type(end) is int
        ):
            pass
        case _:
            raise ValueError(f"{name!r} lacks a valid dtype, shape or data_offsets")
    if kind not in TYPES:
        raise ValueError(f"{name!r} has the unknown type {kind[:40]!r}")
    try:
        check_shape(tuple(shape))
    except ValueError as error:
        raise ValueError(f"{name!r} has an invalid shape") from error
    bits = TYPES[kind].bits
    # The second test is for empty tensors, whose strides must not overflow either.
    if math.prod(shape) * bits != (end - begin) * 8 or math.prod(filter(None, shape)) * bits > sys.maxsize:
        raise ValueError(f"the length of {name!r} does not match its type and shape")
    return Entry(name, kind, shape, data_offset + begin, end - begin)
