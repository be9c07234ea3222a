"""Reads safetensors files from shared memory, so that all processes of a machine share one copy of a model.

Store the file as it is: `store["model"] = open("model.safetensors", "rb").read()`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from .errors import FormatError

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray

    from ._native import Client, Object

#: The names of the types in numpy and in PyTorch. numpy lacks some.
TYPES = {
    "BOOL": ("?", "bool"),
    "U8": ("<u1", "uint8"),
    "I8": ("<i1", "int8"),
    "I16": ("<i2", "int16"),
    "I32": ("<i4", "int32"),
    "I64": ("<i8", "int64"),
    "F16": ("<f2", "float16"),
    "F32": ("<f4", "float32"),
    "F64": ("<f8", "float64"),
    "BF16": (None, "bfloat16"),
    "F8_E4M3": (None, "float8_e4m3fn"),
    "F8_E5M2": (None, "float8_e5m2"),
    "U16": ("<u2", "uint16"),
    "U32": ("<u4", "uint32"),
    "U64": ("<u8", "uint64"),
}


def parts(found: Object, key: str) -> Iterator[tuple[str, str, list[int], int, int]]:
    """Yields the name, dtype, shape, byte offset and byte length of each tensor."""
    with memoryview(found) as view:
        head_bytes = int.from_bytes(view[:8], "little")
        head = bytes(view[8 : 8 + head_bytes])
    try:
        tensors = json.loads(head)
        for name, tensor in tensors.items():
            if name != "__metadata__":
                begin, end = tensor["data_offsets"]
                yield name, tensor["dtype"], tensor["shape"], 8 + head_bytes + begin, end - begin
    except (ValueError, KeyError, AttributeError, TypeError) as error:
        raise FormatError(f"{key!r} is not a safetensors file: write it with safetensors.numpy.save()") from error


def get_numpy(client: Client, key: str, *, writable: bool = False) -> dict[str, NDArray[Any]]:
    """Returns all tensors as numpy arrays. See `starstore.Client.get_array` for `writable`."""
    import numpy as np

    found = client[key]
    buffer = memoryview(found.draft() if writable else found)
    tensors = {}
    for name, kind, shape, begin, length in parts(found, key):
        numpy_type = TYPES.get(kind, (None, ""))[0]
        if numpy_type is None:
            raise TypeError(f"{name!r} in {key!r} has type {kind}, which numpy does not support: use get_torch()")
        data = np.frombuffer(buffer, np.uint8, length, begin) if length else np.empty(0, np.uint8)
        tensors[name] = data.view(numpy_type).reshape(shape)
    return tensors


def get_torch(client: Client, key: str) -> dict[str, torch.Tensor]:
    """Returns all tensors as PyTorch tensors, for example for `model.load_state_dict(tensors, assign=True)`.

    They are copy-on-write: changes are private to this process, and do not change the object.
    """
    import torch

    found = client[key]
    buffer = found.draft()
    tensors = {}
    for name, kind, shape, begin, length in parts(found, key):
        torch_type = getattr(torch, TYPES.get(kind, (None, ""))[1], None)
        if torch_type is None:
            raise TypeError(f"{name!r} in {key!r} has type {kind}, which this version of PyTorch does not support")
        count = length // torch.empty(0, dtype=torch_type).element_size()
        data = torch.frombuffer(buffer, dtype=torch_type, count=count, offset=begin) if count else None
        tensors[name] = torch.empty(shape, dtype=torch_type) if data is None else data.reshape(shape)
    return tensors
