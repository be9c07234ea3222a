"""Stores models, loads them into Triton, and queries them: the counterpart of the command `star model`."""

from __future__ import annotations

import io
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from . import _native, arrays

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray

#: The HTTP address of the Triton that `make triton` starts.
TRITON = "127.0.0.1:8000"


def push(store: _native.Client, name: str, path: str | os.PathLike[str]) -> int:
    """Stores a model directory or an `.onnx` file in place of any model of that name, and returns the version."""
    return _native.push_model(store, name, os.fspath(path))


def load(store: _native.Client, name: str, *, triton: str = TRITON) -> None:
    """Loads a stored model into Triton. If Triton refuses it, the previously loaded version stays."""
    _native.load_model(store, name, triton)


def unload(store: _native.Client, name: str, *, triton: str = TRITON) -> None:
    """Unloads a model from Triton. It stays in the store."""
    _native.unload_model(store, name, triton)


def infer(
    store: _native.Client,
    name: str,
    inputs: Mapping[str, ArrayLike] | None = None,
    *,
    keys: Mapping[str, str] | None = None,
    triton: str = TRITON,
) -> dict[str, NDArray[Any]]:
    """Runs a loaded model, and returns its outputs by name.

    `inputs` are arrays of the model's types. `keys` names inputs that are arrays in the store.
    """
    import numpy as np

    files = [(one, b"".join(arrays.parts(np.asarray(array)))) for one, array in (inputs or {}).items()]
    outputs = _native.infer(store, name, triton, files, list((keys or {}).items()))
    return {one: np.load(io.BytesIO(file)) for one, file in outputs}
