"""Pickles values so that the data of numpy arrays and PyTorch tensors stays outside the pickle.

Stored pickles refer to `rebuild_storage` and `rebuild_tensor`, so their module, names and parameters must not change.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import sys
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any

from .buffers import array_bytes, bytes_at

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray

PROTOCOL = 5
#: During `loads`, maps an out-of-band buffer to a copy-on-write view of the same bytes.
COPY_ON_WRITE: ContextVar[Callable[[memoryview], memoryview]] = ContextVar("copy_on_write")


def dumps(value: object) -> tuple[bytes, list[memoryview]]:
    """Returns the pickle of a value, and its out-of-band buffers."""
    reducers: dict[type, Callable[[Any], Any]] = {}
    # A value can only contain the types of libraries that are already imported.
    if numpy := sys.modules.get("numpy"):
        reducers[numpy.ndarray] = reduce_array
    if tensor_class := getattr(sys.modules.get("torch"), "Tensor", None):
        reducers[tensor_class] = partial(reduce_tensor, {})
    file = io.BytesIO()
    buffers: list[pickle.PickleBuffer] = []
    pickler = pickle.Pickler(file, PROTOCOL, buffer_callback=buffers.append)
    pickler.dispatch_table = {**reducers, **copyreg.dispatch_table}
    pickler.dump(value)
    return file.getvalue(), [buffer.raw() for buffer in buffers]


def loads(data: memoryview, buffers: list[memoryview], copy_on_write: Callable[[memoryview], memoryview]) -> object:
    """Unpickles a value. Tensors get their memory from `copy_on_write`, and all else from `buffers`."""
    token = COPY_ON_WRITE.set(copy_on_write)
    try:
        return pickle.loads(data, buffers=buffers)
    finally:
        COPY_ON_WRITE.reset(token)


def reduce_array(array: NDArray[Any]) -> object:
    """Reduces an array. numpy itself would put times and the types of ml_dtypes into the pickle."""
    if not array.flags.forc and not array.dtype.isnative:
        array = array.copy()  # numpy's own pickle of it would change the byte order.
    if array.dtype.hasobject or not array.nbytes or not array.flags.forc:
        return array.__reduce_ex__(PROTOCOL)
    order = "C" if array.flags.c_contiguous else "F"
    data = array_bytes(array if order == "C" else array.T)
    if data.readonly:
        # pickle records that a buffer is read-only, which would override the reader's `writable=True`.
        data = bytes_at(array.ctypes.data, array.nbytes, array)
    return type(array), (array.shape, array.dtype, pickle.PickleBuffer(data), 0, None, order)


class Storage:
    """The memory of one or more tensors. pickle stores each instance once, so tied weights stay tied."""

    def __init__(self, storage: torch.UntypedStorage) -> None:
        self.data = bytes_at(storage.data_ptr(), storage.nbytes(), storage)

    def __reduce__(self) -> tuple[Any, ...]:
        return rebuild_storage, (pickle.PickleBuffer(self.data),)


def reduce_tensor(storages: dict[tuple[int, int], Storage], tensor: torch.Tensor) -> object:
    """Reduces a dense tensor in main memory. Tensors with any further state are left to PyTorch."""
    import torch

    dense = tensor.device.type == "cpu" and tensor.layout == torch.strided and not tensor.is_nested
    if not dense or tensor.is_quantized or tensor.is_conj() or tensor.is_neg() or vars(tensor):
        return tensor.__reduce_ex__(PROTOCOL)
    if not tensor.numel():
        # PyTorch cannot unpickle its own empty tensors of newer types, such as uint16.
        empty = partial(torch.empty, dtype=tensor.dtype, device="cpu", requires_grad=tensor.requires_grad)
        return empty, (tuple(tensor.shape),)
    storage = tensor.untyped_storage()
    if any(getattr(tensor, "names", ())) or not storage.nbytes() or not storage.data_ptr():
        return tensor.__reduce_ex__(PROTOCOL)
    shared = storages.setdefault((storage.data_ptr(), storage.nbytes()), Storage(storage))
    place = (tensor.storage_offset(), tuple(tensor.shape), tensor.stride())
    return rebuild_tensor, (shared, tensor.dtype, *place, tensor.requires_grad)


def rebuild_storage(buffer: memoryview) -> torch.UntypedStorage:
    """Returns copy-on-write memory: PyTorch has no read-only tensors, and a write to shared memory would crash."""
    import torch

    return torch.frombuffer(COPY_ON_WRITE.get()(buffer), dtype=torch.uint8).untyped_storage()


def rebuild_tensor(
    storage: torch.UntypedStorage,
    dtype: torch.dtype,
    offset: int,
    shape: tuple[int, ...],
    strides: tuple[int, ...],
    requires_grad: bool,
) -> torch.Tensor:
    """Returns a tensor that views `storage`."""
    import torch

    return torch.empty(0, dtype=dtype, device="cpu").set_(storage, offset, shape, strides).requires_grad_(requires_grad)
