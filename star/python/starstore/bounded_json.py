"""Parses JSON from files and objects, after a check that its values will fit into memory."""

from __future__ import annotations

import json
from typing import Any

#: The tokenizer of a large model has about three million.
VALUES_MAX = 5_000_000


def loads(text: str | bytes, **options: Any) -> Any:  # noqa: ANN401
    """Calls `json.loads`, or raises `ValueError` if the text has too many values. Punctuation in strings counts too."""
    values = sum(map(text.count, ",[{")) if isinstance(text, str) else sum(map(text.count, b",[{"))
    if values > VALUES_MAX:
        raise ValueError(f"it has more than {VALUES_MAX} JSON values")
    return json.loads(text, **options)
