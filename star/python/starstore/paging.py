"""The position of a listing that is fetched in pages."""

from __future__ import annotations

import sys


class Position:
    """Where the next page begins, and how many entries are still wanted."""

    def __init__(self, after: str | None, limit: int | None) -> None:
        if limit is not None and limit < 0:
            raise ValueError(f"limit must be 0 or more, not {limit}")
        self.after = after
        self.left = sys.maxsize if limit is None else limit

    def advance(self, count: int, last: str | None, *, more: bool) -> None:
        """Records a page with `count` entries, of which the last has the key `last`."""
        self.after = last
        self.left = self.left - count if more and count else 0
