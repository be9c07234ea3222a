"""Validates a source before any of it is stored, and plans how each file is written."""

from __future__ import annotations

import json
import re
from typing import NamedTuple

from .. import tensorfile
from ..errors import ModelError
from .caller import warn
from .selection import ADAPTER_WEIGHTS, INDEX, LOADED_FILE, WEIGHT_FILE, read_json
from .sources import Source

LFS_POINTER = b"version https://git-lfs"
#: The files that transformers parses as JSON objects.
JSON_FILE = re.compile(r"(\w+_config|tokenizer|special_tokens_map|added_tokens)\.json")


class Plan(NamedTuple):
    """How a file is stored: a new header, and then ranges of the source, each as a start and a length."""

    header: bytes
    ranges: list[tuple[int, int]]

    @property
    def size(self) -> int:
        """The size of the stored file."""
        return len(self.header) + sum(length for _, length in self.ranges)


def plan_files(files: Source) -> dict[str, Plan]:
    """Returns the plan of each file. Raises `ModelError` for a file that could not be loaded."""
    for path in files.selection.paths:
        is_loaded = LOADED_FILE.search(path) or WEIGHT_FILE.search(path)
        is_checked = is_loaded if files.selection.weights else not files.all_files
        if is_checked and files.read(path, 0, len(LFS_POINTER)) == LFS_POINTER:
            raise ModelError(f"{path} of {files.origin} is only a pointer of Git LFS: run `git lfs pull`")
    plans = {path: Plan(b"", [(0, files.size(path))]) for path in files.selection.others}
    if not files.selection.weights:
        return plans
    for path in filter(JSON_FILE.fullmatch, files.selection.others):
        read_json(files.origin, path, files.read_whole)
    if ADAPTER_WEIGHTS in files.selection.others and not read_header(files, ADAPTER_WEIGHTS)[0]:
        raise ModelError(f"{ADAPTER_WEIGHTS} of {files.origin} holds no tensor: save the adapter again")
    file_of: dict[str, str] = {}
    tied_names: set[str] = set()
    for path in files.selection.weights:
        entries, tied = read_header(files, path)
        for entry in entries:
            if (other := file_of.setdefault(entry.name, path)) != path:
                raise ModelError(f"{other} and {path} of {files.origin} both hold {entry.name!r}: save the model again")
        tied_names |= tied.keys()
        header, order = tensorfile.aligned_header(entries, tied, read_metadata(files, path) | {"format": "pt"})
        plans[path] = Plan(header, [(entry.offset, entry.length) for entry in order])
    if not file_of:
        raise ModelError(f"the weights of {files.origin} hold no tensor: save the model again")
    if INDEX in files.selection.others:
        listed = read_json(files.origin, INDEX, files.read_whole).get("weight_map", {})
        if missing := set(listed) - tied_names - file_of.keys():
            warn(
                f"{INDEX} of {files.origin} names {len(missing)} tensors that no file holds, such as {min(missing)!r}. "
                "transformers initializes missing weights at random: save the model again"
            )
    return plans


def read_metadata(files: Source, path: str) -> dict[str, str]:
    """Returns the metadata of a valid safetensors file, without the list of tied tensors."""
    header = json.loads(bytes(files.read(path, 8, int.from_bytes(files.read(path, 0, 8), "little"))))
    return {name: value for name, value in (header.get(tensorfile.METADATA) or {}).items() if name != tensorfile.TIED}


def read_header(files: Source, path: str) -> tuple[list[tensorfile.Entry], dict[str, str]]:
    """Returns the tensors of a safetensors file, and the further names of tied ones."""
    header_bytes = int.from_bytes(files.read(path, 0, 8), "little")
    head = files.read(path, 0, 8 + (header_bytes if header_bytes <= tensorfile.HEADER_BYTES_MAX else 0))
    try:
        return tensorfile.decode(memoryview(head), files.size(path))
    except ValueError as error:
        raise ModelError(
            f"{path} of {files.origin} is not a valid safetensors file, because {error}: save or download it again"
        ) from None
