"""Connects the native client to an asyncio event loop: each operation becomes a future that the client completes."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, TypeVar

from . import _native

T = TypeVar("T")


class Start(Protocol):
    """Starts an operation of a client in the running event loop."""

    def __call__(self, call: Callable[[_native.Client], T], /) -> asyncio.Future[T]: ...


class Operations:
    """The operations of one client in one event loop. No thread waits for a single one of them."""

    def __init__(self, client: _native.Client) -> None:
        self.process = os.getpid()
        self._client, self._completions = client._for_event_loop()
        self._futures: dict[int, asyncio.Future[Any]] = {}

    def start(self, call: Callable[[_native.Client], T]) -> asyncio.Future[T]:
        """Starts the one operation that `call` makes. Cancelling the future stops it."""
        loop = asyncio.get_running_loop()
        # This client returns a number in place of the result.
        number: Any = call(self._client)
        if not self._futures:
            # The loop references this object only while it has work, so an unused client can be collected.
            loop.add_reader(self._completions.fileno(), self._deliver)
        future = self._futures[number] = loop.create_future()
        future.add_done_callback(partial(self._remove, number))
        return future

    def close(self) -> None:
        """Refuses further operations, and makes those that wait raise `ValueError`. Any thread may call it."""
        self._client.close()

    def _deliver(self) -> None:
        for number, succeeded, value in self._completions.take():
            future = self._futures.get(number)
            if future is not None and not future.done():
                (future.set_result if succeeded else future.set_exception)(value)

    def _remove(self, number: int, future: asyncio.Future[Any]) -> None:
        del self._futures[number]
        if future.cancelled():
            self._completions.cancel(number)
        if not self._futures:
            future.get_loop().remove_reader(self._completions.fileno())
