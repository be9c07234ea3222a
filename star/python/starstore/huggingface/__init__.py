"""Stores models of Hugging Face transformers, and loads them so that all processes of a machine share their weights.

>>> from starstore import huggingface
>>> huggingface.push(store, "distilbert/distilgpt2")
>>> model = huggingface.load(store, "distilbert/distilgpt2")

Only loading needs PyTorch and transformers.
"""

from __future__ import annotations

from .read import follow, get, load
from .revision import Revision
from .write import delete, push

__all__ = ["Revision", "delete", "follow", "get", "load", "push"]
