"""Tests of reading safetensors files as numpy and PyTorch tensors."""

from __future__ import annotations

import numpy as np
import pytest

import starstore
from starstore import tensors

MODEL = {
    "weight": np.arange(300_000, dtype=np.float32).reshape(300, 1000),
    "bias": np.arange(7, dtype=np.float16),
    "odd": np.array([True, False, True]),
    "counts": np.arange(5),
    "empty": np.zeros((0, 3), np.int8),
}


@pytest.fixture
def model(store: starstore.Client) -> str:
    numpy = pytest.importorskip("safetensors.numpy")
    store["model"] = numpy.save(MODEL)
    return "model"


def test_tensors_are_read_without_a_copy(store: starstore.Client, model: str) -> None:
    found = tensors.get_numpy(store, model)
    assert found.keys() == MODEL.keys()
    for name, wanted in MODEL.items():
        assert found[name].dtype == wanted.dtype and found[name].shape == wanted.shape
        assert (found[name] == wanted).all() and not found[name].flags.owndata
    own = tensors.get_numpy(store, model, writable=True)
    own["weight"] += 1
    assert tensors.get_numpy(store, model)["weight"][0, 0] == 0
    store["model/not"] = b"something else"
    with pytest.raises(starstore.FormatError, match="safetensors"):
        tensors.get_numpy(store, "model/not")


def test_tensors_for_pytorch(store: starstore.Client, model: str) -> None:
    pytest.importorskip("torch")
    found = tensors.get_torch(store, model)
    assert all((found[name].numpy() == wanted).all() for name, wanted in MODEL.items())
    found["weight"] += 1
    assert tensors.get_torch(store, model)["weight"][0, 0] == 0
