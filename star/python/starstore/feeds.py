"""The description of a feed."""

from __future__ import annotations

from typing import TypedDict


class FeedInfo(TypedDict):
    """An entry of `Client.feeds`. Times are in seconds."""

    name: str
    prefixes: list[str]
    max_age: float
    max_bytes: int
    consumer: str | None
    #: The number of unacknowledged events, and their bytes.
    pending: int
    pending_bytes: int
    #: The age of the oldest one.
    lag: float
    #: How much of the nearer limit is used.
    used_percent: int
    #: Whether unacknowledged events were dropped, so that the consumer has a `missed` event ahead.
    has_gap: bool
