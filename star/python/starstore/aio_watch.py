"""Watches for asyncio. Many watches share few subscriptions, because each subscription costs the servers work."""

from __future__ import annotations

import asyncio
import os.path
from collections import Counter, deque
from collections.abc import Callable
from typing import Self

from ._native import Event
from .errors import StarError
from .event_loop import Operations

#: Up to this many subscriptions, each watch gets its own.
UNSHARED_MAX = 8
#: The most events that wait for one watch. Beyond that it gets a `missed` event, as from a server.
QUEUED_MAX = 16_384
#: The seconds between an error and the next attempt.
RETRY_PAUSE = 1.0


class Mailbox:
    """The events and errors that wait for one watch."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.items: deque[Event | StarError] = deque()
        self.changed = asyncio.Event()

    def put(self, item: Event | StarError) -> None:
        # An error that the watch has not seen yet is out of date now. A `missed` event tells of any gap.
        if self.items and isinstance(self.items[-1], StarError):
            self.items.pop()
        if len(self.items) == QUEUED_MAX:
            self.items.clear()
            self.items.append(Event._missed())
        self.items.append(item)
        self.changed.set()


class Subscription:
    """One native watch, whose events go to all mailboxes with a matching prefix."""

    def __init__(self, operations: Operations, prefix: str, siblings: list[Subscription]) -> None:
        self.prefix = prefix
        self._siblings = siblings
        self._mailboxes: dict[str, set[Mailbox]] = {}
        self._prefix_lengths: Counter[int] = Counter()
        self.started = operations.start(lambda client: client.watch(prefix))
        self.task = asyncio.create_task(self._run(operations))
        self.task.add_done_callback(lambda _: self._end())
        siblings.append(self)

    def add(self, mailbox: Mailbox) -> None:
        self._mailboxes.setdefault(mailbox.prefix, set()).add(mailbox)
        self._prefix_lengths[len(mailbox.prefix)] += 1

    def remove(self, mailbox: Mailbox) -> None:
        mailbox.changed.set()
        self._mailboxes[mailbox.prefix].remove(mailbox)
        self._prefix_lengths -= Counter([len(mailbox.prefix)])
        if not self._mailboxes[mailbox.prefix]:
            del self._mailboxes[mailbox.prefix]
        if not self._mailboxes:
            self._end()

    def _end(self) -> None:
        if self in self._siblings:
            self._siblings.remove(self)
        self.started.cancel()
        self.task.cancel()
        for mailbox in self._recipients(None):
            mailbox.changed.set()

    def _recipients(self, key: str | None) -> list[Mailbox]:
        prefixes = self._mailboxes if key is None else {key[:length] for length in self._prefix_lengths}
        return [mailbox for prefix in prefixes for mailbox in self._mailboxes.get(prefix, ())]

    async def _run(self, operations: Operations) -> None:
        try:
            watch = await self.started
        except (StarError, ValueError):
            return  # The watches raise it.
        while True:
            try:
                event = await operations.start(lambda client: client._next_event(watch))
            except StarError as error:
                for mailbox in self._recipients(None):
                    mailbox.put(error)
                await asyncio.sleep(RETRY_PAUSE)
            except ValueError:
                return  # The client was closed.
            else:
                for mailbox in self._recipients(event.key):
                    mailbox.put(event)


def subscribe(operations: Operations, subscriptions: list[Subscription], prefix: str) -> Subscription:
    """Returns a subscription that covers `prefix`. Among many, a new one is widened to cover similar prefixes too."""
    if len(subscriptions) >= UNSHARED_MAX:
        covering = [one for one in subscriptions if prefix.startswith(one.prefix)]
        if covering:
            return max(covering, key=lambda one: len(one.prefix))
        prefix = max((os.path.commonprefix([prefix, one.prefix]) for one in subscriptions), key=len)
    return Subscription(operations, prefix, subscriptions)


class AsyncWatch:
    """An asynchronous iterator of `Event`s. Watching starts with `async with`, or else with the first iteration.

    A wait that is cancelled or times out loses no event, and the watch continues. It ends when its client is closed.
    """

    def __init__(
        self,
        subscribe: Callable[[str], Subscription],
        prefix: str,
        is_client_closed: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_client_closed = is_client_closed
        self._subscribe = subscribe
        self._mailbox = Mailbox(prefix)
        self._subscription: Subscription | None = None
        self._is_closed = False

    def _has_ended(self) -> bool:
        return self._is_closed or self._is_client_closed()

    async def _start(self) -> Subscription:
        if self._subscription is None:
            self._subscription = self._subscribe(self._mailbox.prefix)
            self._subscription.add(self._mailbox)
        subscription = self._subscription
        if not subscription.started.done():
            # Unlike a plain `await`, this does not cancel the shared future together with the caller.
            await asyncio.wait([subscription.started])
        if not self._has_ended():
            subscription.started.result()
        return subscription

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._has_ended():
            subscription = await self._start()
            if self._has_ended():
                break
            if self._mailbox.items:
                item = self._mailbox.items.popleft()
                if isinstance(item, StarError):
                    raise item
                return item
            if subscription.task.done():
                raise RuntimeError("this watch ended with the tasks of its event loop: start a new one")
            self._mailbox.changed.clear()
            await self._mailbox.changed.wait()
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        await self._start()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Ends the watch."""
        subscription = self._subscription
        self._subscription = None
        self._is_closed = True
        if subscription is not None:
            subscription.remove(self._mailbox)

    def __del__(self) -> None:
        if self._subscription is not None and not (loop := self._subscription.task.get_loop()).is_closed():
            loop.call_soon_threadsafe(self._subscription.remove, self._mailbox)
