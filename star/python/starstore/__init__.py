"""Star from Python: objects that all processes of a machine read in place, without a copy.

>>> import starstore
>>> store = starstore.connect("127.0.0.1:7000")
>>> store["greeting"] = b"hello"
>>> bytes(store["greeting"])
b'hello'
"""

from __future__ import annotations

from ._native import Draft, Event, Object, Room, Watch
from .client import Client, connect
from .errors import (
    ConflictError,
    DamagedError,
    FormatError,
    NotInPlaceError,
    StarError,
    StoreFullError,
    TooLargeError,
    UnavailableError,
)

__all__ = [
    "Client",
    "ConflictError",
    "DamagedError",
    "Draft",
    "Event",
    "FormatError",
    "NotInPlaceError",
    "Object",
    "Room",
    "StarError",
    "StoreFullError",
    "TooLargeError",
    "UnavailableError",
    "Watch",
    "connect",
]
