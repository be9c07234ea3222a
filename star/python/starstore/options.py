"""The keyword arguments that all writes accept."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import TypedDict

#: A number is in seconds.
TimeSpan = float | timedelta


class ObjectOptions(TypedDict, total=False):
    """The lifetime and attributes of a write."""

    #: Delete the object after this time.
    ttl: TimeSpan | None
    #: Delete the object at this time, which needs a time zone. It replaces `ttl`.
    expires: datetime | None
    #: The media type, such as `image/jpeg`.
    content_type: str | None
    #: Names and values of the user's choice; 8 KiB at most.
    metadata: Mapping[str, str] | None
    #: Keep the lifetime and attributes of the key's object. The options above then apply only if it has none.
    keep: bool


class WriteOptions(ObjectOptions, total=False):
    """The condition, lifetime and attributes of a write."""

    #: Write only if the key has this version. Otherwise the write raises `ConflictError`.
    if_version: int | None
    #: Write only if the key has no object.
    if_absent: bool
