"""A progress bar for long transfers."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

DELAY_SECONDS = 1.0


@contextmanager
def progress(title: str, total: int) -> Iterator[Callable[[int], None]]:
    """Yields a function that counts bytes. After a second, it shows them on a terminal or in a notebook, with tqdm."""
    bar: Any = None
    done = 0

    def show() -> None:
        nonlocal bar
        with suppress(ImportError):
            from tqdm.auto import tqdm

            bar = tqdm(desc=title, total=total, initial=done, unit="B", unit_scale=True, disable=None)

    def advance(count: int) -> None:
        nonlocal done
        done += count
        if bar is not None:
            bar.update(done - bar.n)

    # The delay of tqdm itself would show nothing until the first count, which a fetch gives after a whole file.
    timer = threading.Timer(DELAY_SECONDS, show)
    timer.start()
    try:
        yield advance
    finally:
        timer.cancel()
        timer.join()
        if bar is not None:
            advance(0)
            bar.close()
