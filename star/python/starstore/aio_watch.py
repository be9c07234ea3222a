"""Watches and feeds for asyncio. Events wait in the native watch, so a cancelled wait loses none."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Generic, Self, TypeVar

from . import _native
from .event_loop import Start

W = TypeVar("W", bound=_native.Watch)


class AsyncEvents(Generic[W]):
    """An asynchronous iterator of `Event`s. It starts with `async with`, or else with the first iteration.

    A wait that is cancelled or times out loses no event. The iteration ends when it or its client is closed.
    """

    def __init__(
        self, start: Start, begin: Callable[[_native.Client], W], is_client_closed: Callable[[], bool]
    ) -> None:
        self._start = start
        self._begin = begin
        self._is_client_closed = is_client_closed
        self._starting: asyncio.Future[W] | None = None
        self._watch: W | None = None
        self._is_closed = False

    def _has_ended(self) -> bool:
        return self._is_closed or self._is_client_closed()

    def _started(self) -> W:
        if self._watch is None:
            raise RuntimeError("this watch has not started: enter it with `async with` first")
        return self._watch

    @property
    def cursor(self) -> str:
        """The position after the last returned event. Pass it to `watch` as `after` to continue there."""
        return self._started().cursor

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> _native.Event:
        watch = self._watch
        if watch is not None and (event := watch._take()) is not None:
            return event
        await self.__aenter__()
        while not self._has_ended():
            if (event := self._started()._take()) is not None:
                return event
            try:
                await self._start(lambda client: client._fetch_events(self._started()))
            except ValueError:
                if not self._has_ended():
                    raise
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        if self._watch is None and not self._has_ended():
            starting = self._starting = self._starting or self._start(self._begin)
            # Unlike a plain `await`, this lets the start continue if the caller is cancelled.
            await asyncio.wait([starting])
            self._starting = None
            if not self._has_ended():
                self._watch = starting.result()
            elif not starting.cancelled():
                # The event loop logs an exception that was never retrieved.
                starting.exception()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Ends the iteration. `cursor` stays readable."""
        self._is_closed = True
        if self._starting is not None:
            self._starting.cancel()
        if self._watch is not None:
            self._watch.close()


class AsyncWatch(AsyncEvents[_native.Watch]):
    """The changes of the keys with a prefix, from `AsyncClient.watch`."""


class AsyncFeed(AsyncEvents[_native.Feed]):
    """The unacknowledged changes of a feed, from `AsyncClient.feed`."""

    async def acknowledge(self, cursor: str | None = None) -> None:
        """Releases the events that were returned so far, or those before `cursor`."""
        await self._start(lambda client: client._acknowledge(self._started(), cursor))
