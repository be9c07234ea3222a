"""Helpers for models in Triton's Python backend: read inputs and weights from the store without a copy.

>>> from starstore import triton
>>> class TritonPythonModel:
...     def initialize(self, args):
...         self.inputs = triton.Inputs(args)
...         self.weights = triton.connect(args).get_array("weights")
...     def execute(self, requests):
...         arrays = [self.inputs.get(request, "x") for request in requests]
"""

from __future__ import annotations

import json
from functools import cached_property
from typing import TYPE_CHECKING, Any

from . import client
from .errors import FormatError, StarError

if TYPE_CHECKING:
    import triton_python_backend_utils as pb
    from numpy.typing import NDArray

#: The prefix of key inputs: the input `star:x` carries the key of the array to use as input `x`.
KEY_OF = "star:"
#: The parameter of a model's configuration that names the servers. `star model load` writes it.
SERVERS = "star_servers"


def servers(args: dict[str, str]) -> list[str]:
    """Returns the addresses of the servers that a model was loaded from."""
    parameters = json.loads(args["model_config"]).get("parameters", {})
    return parameters.get(SERVERS, {}).get("string_value", "127.0.0.1:7000").split(",")  # type: ignore[no-any-return]


def connect(args: dict[str, str]) -> client.Client:
    """Connects to the store that a model came from. `args` are those of the model's `initialize`."""
    return client.connect(*servers(args))


def with_key(tensor: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the two optional inputs that let `tensor` be sent as data or as a key, for `auto_complete_config`."""
    key = {"name": KEY_OF + tensor["name"], "data_type": "TYPE_STRING", "dims": [1], "optional": True}
    return [{**tensor, "optional": True}, key]


class Inputs:
    """The inputs of a model, whether a request has their data or the keys of arrays in the store.

    An input `x` takes keys if the configuration also has an input `star:x` of `TYPE_STRING`. Both must be `optional`.
    """

    def __init__(self, args: dict[str, str]) -> None:
        self._args = args
        config = json.loads(args["model_config"])
        self._inputs: dict[str, dict[str, Any]] = {one["name"]: one for one in config["input"]}
        self._is_batched = config.get("max_batch_size", 0) > 0

    @cached_property
    def store(self) -> client.Client:
        """A client of the store that the model came from. It connects on first use."""
        return connect(self._args)

    def get(self, request: pb.InferenceRequest, name: str) -> NDArray[Any]:
        """Returns an input as an array. A numeric array from the store is read-only, and is not copied."""
        import triton_python_backend_utils as pb

        sent = pb.get_input_tensor_by_name(request, name)
        if sent is not None:
            return sent.as_numpy()
        sent = pb.get_input_tensor_by_name(request, KEY_OF + name)
        if sent is None:
            # `star model` recognizes this error and the two below by their first words (`Marker` in star-core).
            raise StarError(f"input {name!r} is missing: send its data, or a key as input '{KEY_OF}{name}'")
        return self._read(name, sent.as_numpy().item().decode())

    def _read(self, name: str, key: str) -> NDArray[Any]:
        import numpy as np
        import triton_python_backend_utils as pb

        try:
            array = self.store.get_array(key)
        except KeyError:
            asked = ", ".join(servers(self._args))
            raise StarError(f"there is no object {key!r} for input {name!r} in the store of {asked}") from None
        except FormatError:
            raise FormatError(f"object {key!r} for input {name!r} is not an array: write it with set_array()") from None
        if array.dtype.kind in "SU":  # Strings are Python objects in Triton.
            array = (np.char.encode(array, "utf-8") if array.dtype.kind == "U" else array).astype(object)
        kind = self._inputs[name]["data_type"]
        dims = [int(size) for size in self._inputs[name]["dims"]]
        wanted = np.dtype(pb.triton_string_to_numpy(kind))
        if array.dtype != wanted:
            raise FormatError(f"input {name!r} is {wanted}, and the array {key!r} is {array.dtype}: use astype()")
        shape = [-1, *dims] if self._is_batched else dims
        if shape == [1] and array.ndim == 0:  # Triton has no scalars.
            array = array.reshape(1)
        if len(shape) != array.ndim or any(dim not in (-1, size) for dim, size in zip(shape, array.shape, strict=True)):
            raise FormatError(f"input {name!r} has the shape {shape}, and the array {key!r} has {list(array.shape)}")
        return array
