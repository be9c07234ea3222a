"""The keyword arguments that all writes accept."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import TypedDict


class WriteOptions(TypedDict, total=False):
    """The condition, lifetime and attributes of a write."""

    #: Write only if the key has this version. Otherwise the write raises `ConflictError`.
    if_version: int | None
    #: Write only if the key has no object.
    if_absent: bool
    #: Delete the object after this many seconds.
    ttl: float | None
    #: Delete the object at this time, which needs a time zone. It replaces `ttl`.
    expires: datetime | None
    #: The media type, such as `image/jpeg`.
    content_type: str | None
    #: Names and values of the user's choice; 8 KiB at most.
    metadata: Mapping[str, str] | None
