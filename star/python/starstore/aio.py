"""The asyncio client. It runs the operations of a blocking client in a thread pool.

>>> import starstore.aio
>>> store = await starstore.aio.connect("127.0.0.1:7000")
>>> await store.set("greeting", b"hello")
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, TypeVar

from .client import Client, Transport

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from typing_extensions import Buffer

    from ._native import Event, Object

T = TypeVar("T")

#: The maximum number of operations that one client has in flight. Further operations are queued.
UNDER_WAY = 32


class AsyncClient:
    """An asyncio wrapper of `starstore.Client`. `get` reads from shared memory without using the thread pool."""

    def __init__(self, client: Client) -> None:
        #: The wrapped blocking client.
        self.client = client
        self._threads = ThreadPoolExecutor(UNDER_WAY, thread_name_prefix="starstore")
        self._process = os.getpid()

    async def _run(self, work: Callable[..., T], *arguments: Any, **options: Any) -> T:  # noqa: ANN401
        if self._process != os.getpid():
            # A forked child does not inherit the pool's threads.
            self.__init__(self.client)  # type: ignore[misc]
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._threads, lambda: work(*arguments, **options))

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Shuts the thread pool down, without waiting for pending operations to finish."""
        self._threads.shutdown(wait=False)

    async def get(self, key: str) -> Object | None:
        """Returns the latest object of `key`, or `None` if there is none."""
        is_known, found = self.client.try_get(key)
        return found if is_known else await self._run(self.client.get, key)

    async def get_many(self, keys: list[str]) -> list[Object | None]:
        """Returns copies of the objects of `keys` in order, with `None` for a missing key."""
        return await self._run(self.client.get_many, keys)

    async def set(self, key: str, value: Buffer, *, if_version: int | None = None, if_absent: bool = False) -> int:
        """Stores `value` under `key`, and returns the version. Raises `ConflictError` if a condition does not hold."""
        return await self._run(self.client.set, key, value, if_version=if_version, if_absent=if_absent)

    async def set_many(self, objects: Mapping[str, Buffer]) -> dict[str, int]:
        """Writes many objects, not as a transaction, and returns the version of each key."""
        return await self._run(self.client.set_many, objects)

    async def delete(self, key: str, *, if_version: int | None = None) -> bool:
        """Deletes the object of `key`, and returns whether there was one. See `starstore.Client.delete`."""
        return await self._run(self.client.delete, key, if_version=if_version)

    async def keys(self, prefix: str = "") -> list[str]:
        """Returns the keys that start with `prefix`, in order."""
        return await self._run(lambda: list(self.client.keys(prefix)))

    async def get_array(self, key: str, *, writable: bool = False) -> NDArray[Any]:
        """Returns the object of `key` as a numpy array. See `starstore.Client.get_array`."""
        return await self._run(self.client.get_array, key, writable=writable)

    async def set_array(self, key: str, array: NDArray[Any]) -> int:
        """Stores a numpy array with its dtype and shape, and returns the new version."""
        return await self._run(self.client.set_array, key, array)

    async def get_object(self, key: str, *, writable: bool = False) -> Any:  # noqa: ANN401
        """Unpickles a value that `set_object` stored. Unpickling can run arbitrary code: read only trusted objects."""
        return await self._run(self.client.get_object, key, writable=writable)

    async def set_object(self, key: str, value: object) -> int:
        """Stores any picklable value, and returns the new version."""
        return await self._run(self.client.set_object, key, value)

    async def watch(self, prefix: str = "") -> AsyncIterator[Event]:
        """Yields the changes of the keys that start with `prefix`. Watching starts with the first iteration."""
        watch = await self._run(self.client.watch, prefix)
        while True:
            # A short timeout frees the thread soon after the caller is cancelled.
            event = await self._run(watch.next, 0.5)
            if event is not None:
                yield event


async def connect(*addresses: str, timeout: float = 10.0, transport: Transport = "auto") -> AsyncClient:
    """Connects to the cluster of the servers at `addresses`. The arguments are those of `starstore.connect`."""
    arguments = (addresses or ("127.0.0.1:7000",), timeout, transport)
    return AsyncClient(await asyncio.get_running_loop().run_in_executor(None, Client, *arguments))
