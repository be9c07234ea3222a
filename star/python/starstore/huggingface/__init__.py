"""Stores revisions of models and other folders, and loads them so that all processes of a machine share their files.

>>> from starstore import huggingface
>>> huggingface.push(store, "distilbert/distilgpt2")
>>> model = huggingface.load(store, "distilbert/distilgpt2")
>>> revision = huggingface.get(store, "distilbert/distilgpt2")
>>> os.listdir(revision.path)

Only loading needs PyTorch and transformers. `python -m starstore.huggingface` is the command line.
"""

from __future__ import annotations

from .read import RevisionInfo, follow, get, get_cached, load, revisions
from .revision import Revision
from .write import delete, push, rollback

__all__ = ["Revision", "RevisionInfo", "delete", "follow", "get", "get_cached", "load", "push", "revisions", "rollback"]
