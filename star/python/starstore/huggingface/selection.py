"""Chooses the files that make up a model, by the same rules for the hub, a local folder and a folder in the store."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from ..errors import ModelError
from .caller import warn

CONFIG = "config.json"
WEIGHTS = "model.safetensors"
INDEX = "model.safetensors.index.json"
#: Weights in any format, and the state of training.
WEIGHT_FILE = re.compile(
    r"\.(safetensors|bin|pt|pth|pkl|ckpt|h5|msgpack|ot|onnx|onnx_data|gguf|tflite|mlmodel|nemo|npz)(\.index\.json)?$"
)
#: What processors and custom code keep in subfolders.
SUBFOLDER_FILE = re.compile(r"\.(json|txt|model|jinja|py)$")
#: The files that transformers reads, unlike images and other documentation.
LOADED_FILE = re.compile(r"\.(json|txt|model|spm|tiktoken|jinja|py|safetensors)$")
#: Larger files are no tokenizers or configurations.
OTHER_FILE_BYTES_MAX = 128 << 20


class Selection(NamedTuple):
    """The paths of a model's files, relative to its folder."""

    weights: list[str]
    others: list[str]

    @property
    def paths(self) -> list[str]:
        """All of them."""
        return self.others + self.weights


def is_safe_path(path: str) -> bool:
    """Returns whether a path stays inside its folder, and has no hidden part."""
    return "\0" not in path and all(part and not part.startswith(".") for part in path.split("/"))


def select(origin: str, sizes: Mapping[str, int], read: Callable[[str], bytes]) -> Selection:
    """Chooses among the files in `sizes`. Raises `ModelError` unless they hold a configuration and all weights."""
    sizes = {path: size for path, size in sizes.items() if is_safe_path(path) and path.count("/") <= 1}
    if CONFIG not in sizes:
        below = sorted(path.partition("/")[0] for path in sizes if path.endswith(f"/{CONFIG}"))
        hint = f"name a subfolder, such as {below[0]!r}" if below else "use a folder that save_pretrained() wrote"
        raise ModelError(f"{origin} is not a transformers model, because it has no {CONFIG}: {hint}")
    first = read_json(origin, CONFIG, read).get("transformers_weights") or (WEIGHTS if WEIGHTS in sizes else INDEX)
    if not isinstance(first, str) or first not in sizes:
        raise ModelError(
            f"{origin} has neither {WEIGHTS} nor {INDEX}. If it is still being copied, try again. If its weights "
            "have another format, load it with transformers once, and convert it with save_pretrained()"
        )
    if first == WEIGHTS and INDEX in sizes:
        warn(f"{origin} has {WEIGHTS}, so {INDEX} and its files are ignored: if those are newer, delete {WEIGHTS}")
    is_index = first.endswith(".index.json")
    weights = read_index(origin, first, read) if is_index else [first]
    if missing := [path for path in weights if path not in sizes]:
        raise ModelError(f"{origin} is incomplete: it lacks {missing[0]!r}, which {first} names. Copy it again")
    # Such a folder holds another model, such as a checkpoint or an export.
    other_models = {path.partition("/")[0] for path in sizes if "/" in path and WEIGHT_FILE.search(path)}

    def is_needed(path: str) -> bool:
        if path in weights or WEIGHT_FILE.search(path) or sizes[path] > OTHER_FILE_BYTES_MAX:
            return is_index and path == first
        return "/" not in path or (path.partition("/")[0] not in other_models and bool(SUBFOLDER_FILE.search(path)))

    return Selection(weights, sorted(filter(is_needed, sizes)))


def read_index(origin: str, path: str, read: Callable[[str], bytes]) -> list[str]:
    """Returns the files that the index of a model in several files names."""
    files = read_json(origin, path, read).get("weight_map")
    if not isinstance(files, dict) or not files or not all(isinstance(file, str) for file in files.values()):
        raise ModelError(f"{path} of {origin} has no valid weight_map: save the model again")
    return sorted(set(files.values()))


def read_json(origin: str, path: str, read: Callable[[str], bytes]) -> dict[str, Any]:
    """Parses a file that holds a JSON object."""
    try:
        value = json.loads(read(path).decode())
    except (json.JSONDecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ModelError(
            f"{path} of {origin} is not valid JSON ({error}): correct it, and save it as UTF-8 without a BOM"
        ) from error
    if not isinstance(value, dict):
        raise ModelError(f"{path} of {origin} is not a JSON object: correct it, or copy it again")
    return value
