"""Validates a source before any of it is stored, and plans how each file is written."""

from __future__ import annotations

import re
from typing import NamedTuple

from .. import tensorfile
from ..errors import ModelError
from .selection import LOADED_FILE, read_json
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
    for path in filter(LOADED_FILE.search, files.selection.paths):
        if files.read(path, 0, len(LFS_POINTER)) == LFS_POINTER:
            raise ModelError(f"{path} of {files.origin} is only a pointer of Git LFS: run `git lfs pull`")
    for path in filter(JSON_FILE.fullmatch, files.selection.others):
        read_json(files.origin, path, files.read_whole)
    plans = {path: Plan(b"", [(0, files.size(path))]) for path in files.selection.others}
    file_of: dict[str, str] = {}
    for path in files.selection.weights:
        entries, tied = read_header(files, path)
        for entry in entries:
            if (other := file_of.setdefault(entry.name, path)) != path:
                raise ModelError(f"{other} and {path} of {files.origin} both hold {entry.name!r}: save the model again")
        header, order = tensorfile.aligned_header(entries, tied, {"format": "pt"})
        plans[path] = Plan(header, [(entry.offset, entry.length) for entry in order])
    if not file_of:
        raise ModelError(f"the weights of {files.origin} hold no tensor: save the model again")
    return plans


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
