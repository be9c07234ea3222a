"""A lock with an expiry time, so that processes that push the same model at once upload it only once.

It only saves work. If it expires early, the manifest's version still lets only one push succeed.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from ..errors import ConflictError, StarError

if TYPE_CHECKING:
    from ..client import Client

#: How long the lock of a killed process stays.
TTL_SECONDS = 20.0
POLL_SECONDS = 0.1

_log = logging.getLogger("starstore")


@contextmanager
def locked(store: Client, key: str) -> Iterator[None]:
    """Waits for the lock, and renews it until the end of the `with` block."""
    version = _acquire(store, key)
    released = threading.Event()

    def renew() -> None:
        nonlocal version
        while not released.wait(TTL_SECONDS / 4):
            with suppress(StarError, ValueError):
                version = store.set(key, b"", if_version=version, ttl=TTL_SECONDS)

    thread = threading.Thread(target=renew, name="star-lock", daemon=True)
    thread.start()
    try:
        yield
    finally:
        released.set()
        thread.join()
        with suppress(StarError, ValueError):
            store.delete(key, if_version=version)


def _acquire(store: Client, key: str) -> int:
    has_logged = False
    while True:
        with suppress(ConflictError):
            return store.set(key, b"", if_absent=True, ttl=TTL_SECONDS)
        if not has_logged:
            _log.warning("waiting for another push, which holds %r. A killed one does for %g s", key, TTL_SECONDS)
            has_logged = True
        while key in store:
            time.sleep(POLL_SECONDS)
