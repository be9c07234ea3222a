"""Tells a plain folder, which is stored whole, from a transformers model, which may be a broken one."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Collection

from ..errors import ModelError
from .selection import ADAPTER_CONFIG, CONFIG, MODULES, Selection, is_safe_path, parse_json

FILES_MAX = 10_000
#: The list of a diffusers pipeline's parts.
PIPELINE = "model_index.json"
#: The main weights of a transformers model.
MODEL_WEIGHTS = re.compile(
    r"(model(\.\w+)?(-\d+-of-\d+)?\.safetensors|(pytorch|tf|flax)_model\b.*\.(bin|h5|msgpack))(\.index\.json)?"
)
ADAPTER_WEIGHTS_FILE = re.compile(r"adapter_model\.(safetensors|bin)")
#: Weights for other runtimes, which come with the configuration of transformers.
EXPORT = re.compile(r"\.(onnx|gguf|tflite|mlmodel|nemo)$|(^|/)openvino_\w+\.xml$")


def has_model(paths: Collection[str]) -> bool:
    """Returns whether a folder has a configuration and weights of transformers at its top."""
    return CONFIG in paths and any(map(MODEL_WEIGHTS.fullmatch, paths))


def is_plain(origin: str, paths: Collection[str], read: Callable[[str], bytes]) -> bool:
    """Returns `False` for a transformers model, a part of one, and a folder that was probably named instead of one."""
    if any(map(MODEL_WEIGHTS.fullmatch, paths)):
        return False
    config = parse_json(origin, CONFIG, read) if CONFIG in paths else None
    fields = config.keys() if isinstance(config, dict) else set()
    if "transformers_weights" in fields:
        return False
    if ADAPTER_CONFIG in paths:
        return any(map(ADAPTER_WEIGHTS_FILE.fullmatch, paths))
    if fields & {"model_type", "architectures"}:
        return any(map(EXPORT.search, paths))
    if PIPELINE in paths or MODULES in paths:
        return True
    folders = {folder for folder, file in map(posixpath.split, paths) if MODEL_WEIGHTS.fullmatch(file)}
    return not any(f"{folder}/{CONFIG}" in paths for folder in folders)


def select_all(origin: str, paths: Collection[str]) -> Selection:
    """Chooses all files that are not hidden. Raises `ModelError` if there are none, or too many."""
    chosen = sorted(filter(is_safe_path, paths))
    if not chosen:
        raise ModelError(f"{origin} has no files, or only hidden ones: name another folder")
    if len(chosen) > FILES_MAX:
        raise ModelError(
            f"{origin} has {len(chosen):,} files, and a revision has at most {FILES_MAX:,}: "
            "push its subfolders under several names, or pack small files into archives"
        )
    return Selection([], chosen)
