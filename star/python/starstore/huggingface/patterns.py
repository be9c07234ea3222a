"""Chooses some files of a revision, by patterns like those of `huggingface_hub.snapshot_download`."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase

from .history import not_found

Patterns = str | Iterable[str] | None


class PathFilter:
    """The paths that match an allowed pattern, and no ignored one. `*` matches `/` too."""

    def __init__(self, allow_patterns: Patterns = None, ignore_patterns: Patterns = None) -> None:
        self._allowed = ["*"] if allow_patterns is None else _as_list(allow_patterns)
        self._ignored = [] if ignore_patterns is None else _as_list(ignore_patterns)

    def choose(self, name: str, paths: Collection[str]) -> list[str]:
        """Returns the matching paths of a revision of `name`. Raises `KeyError` if there are none."""
        chosen = [path for path in paths if _matches(path, self._allowed) and not _matches(path, self._ignored)]
        if not chosen:
            raise not_found(name, f"The patterns choose no file of {name!r}, which has paths such as {min(paths)!r}.")
        return chosen


def _as_list(patterns: str | Iterable[str]) -> list[str]:
    listed = [patterns] if isinstance(patterns, str) else list(patterns)
    if not all(isinstance(pattern, str) for pattern in listed):
        raise TypeError(f"patterns must be strings, such as 'train/*', not {listed!r}")
    return [f"{pattern}*" if pattern.endswith("/") else pattern for pattern in listed]


def _matches(path: str, patterns: list[str]) -> bool:
    return any(fnmatchcase(path, pattern) for pattern in patterns)
