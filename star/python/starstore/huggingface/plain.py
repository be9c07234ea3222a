"""Tells a plain folder, which is stored whole, from a transformers model, which may be a broken one."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Collection

from ..errors import ModelError
from .caller import warn
from .selection import ADAPTER_CONFIG, CONFIG, MODULES, Selection, is_safe_path, list_paths, parse_json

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
#: Hidden files that are a part of the data: the metadata of Zarr 2.
DATA_FILE = re.compile(r"\.z(array|attrs|group|metadata)")
#: What version control, editors and downloads leave in a folder.
TOOL_FILE = re.compile(r"\.(git(attributes|ignore|keep|modules)?|hg|svn|cache|DS_Store|ipynb_checkpoints)")
#: The usual places of credentials, which every reader of a revision would get.
PRIVATE_FILE = re.compile(r"\.(git|hg|svn|cache|env(\..*|rc)?|ssh|aws|netrc|git-credentials)")


def is_left_out(name: str, all_files: bool) -> bool:
    """Returns whether a plain folder is stored without a file or subfolder of this name."""
    if all_files:
        return bool(PRIVATE_FILE.fullmatch(name))
    return name.startswith(".") and not DATA_FILE.fullmatch(name)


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


def select_all(origin: str, paths: Collection[str], all_files: bool) -> Selection:
    """Chooses the files of a plain folder, and warns of the others. Raises `ModelError` for none, or too many."""
    left_out = {path for path in paths if any(is_left_out(part, all_files) for part in path.split("/"))}
    chosen = sorted(filter(is_safe_path, set(paths) - left_out))
    if not chosen:
        raise ModelError(f"{origin} has no files, or only hidden ones: name another folder, or pass all_files=True")
    if len(chosen) > FILES_MAX:
        raise ModelError(
            f"{origin} has {len(chosen):,} files, and a revision has at most {FILES_MAX:,}: "
            "push its subfolders under several names, or pack small files into archives"
        )
    if all_files and left_out:
        warn(f"{origin} has files that may hold credentials, and are left out: {list_paths(left_out)}")
    else:
        warn_of_hidden(origin, left_out)
    return Selection([], chosen)


def warn_of_hidden(origin: str, left_out: Collection[str]) -> None:
    """Names the hidden files that a push leaves out, except those of tools."""
    if unexpected := {path for path in left_out if not any(map(TOOL_FILE.fullmatch, path.split("/")))}:
        warn(f"{origin} has hidden files that are left out: {list_paths(unexpected)}. See all_files=True")
