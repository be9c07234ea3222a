"""Reads logs in JSON."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

Json = dict[str, Any]


def parse_lines(text: bytes) -> list[Json]:
    """Parses the lines that are complete."""
    return [json.loads(line) for line in text.split(b"\n")[:-1]]


def read_lines(path: Path) -> list[Json]:
    return parse_lines(path.read_bytes()) if path.exists() else []
