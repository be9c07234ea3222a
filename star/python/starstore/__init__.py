"""The Python client of the Star object store. Processes on a server's machine read from shared memory, without a copy.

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
