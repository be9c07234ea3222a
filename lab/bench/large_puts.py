"""The clients that the option `--large` adds to measure-sick-server.py and measure-false-demotions.py."""

from __future__ import annotations

import contextlib
import math
import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle

from namespaces import addr, child, repeating
from sick_systems import NAMES, PORT, Star, clean_environment

OBJECT_BYTES = 40 << 20
PAUSE_SECONDS = 1.0
# The timeout of `star put` limits its retries, not the whole command.
PUT_SECONDS_MAX = 60.0


@dataclass(frozen=True)
class Put:
    began: float
    ended: float
    has_succeeded: bool


class LargePuts:
    """One client for each entry of `servers`. It overwrites two keys of its own in turn, over TCP."""

    def __init__(self, star: Star, servers: Sequence[int], report: Callable[[str], None]) -> None:
        self.star = star
        self.servers = servers
        self.report = report
        self.file = star.directory / "large-object"
        self.is_aborted = threading.Event()
        self.finished: list[Put] = []

    def put(self, launcher: list[str], server: int, keys: Iterator[str]) -> None:
        words = [*launcher, self.star.program, "put", next(keys), f"@{self.file}", "--transport", "tcp"]
        words += ["--connect", f"{addr(server)}:{PORT}"]
        began = time.monotonic()
        error = f"no result after {PUT_SECONDS_MAX:g} s"
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE}
        with child(*words, cwd=self.star.directory, env=clean_environment(), **streams) as process:
            while process.returncode is None and time.monotonic() < began + PUT_SECONDS_MAX:
                if self.is_aborted.is_set():
                    return
                with contextlib.suppress(subprocess.TimeoutExpired):
                    text = process.communicate(timeout=0.2)[1].decode(errors="replace")
                    error = f"exit code {process.returncode}: {' '.join(text.split())}"
        self.finished.append(Put(began, time.monotonic(), process.returncode == 0))
        if process.returncode:
            self.report(f"a large put at {NAMES[server]} failed: {error}")

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Waits for the last puts after the block, so that a stuck one is counted. An exception kills them at once."""
        self.file.write_bytes(os.urandom(OBJECT_BYTES))
        with contextlib.ExitStack() as stack:
            for client, server in enumerate(self.servers):
                # Despite --connect, `star put` spreads its writes over all servers that it can reach.
                launcher = self.star.network.add_client(stack, client, server)
                keys = cycle([f"large-{client}-0", f"large-{client}-1"])
                stack.enter_context(repeating(partial(self.put, launcher, server, keys), PAUSE_SECONDS))
            try:
                yield
            except BaseException:
                self.is_aborted.set()
                raise

    def is_idle(self, at: float) -> bool:
        return not any(put.began <= at < put.ended for put in self.finished)

    def count(self, start: float = 0.0, seconds: float = math.inf) -> tuple[int, int]:
        """Returns how many puts succeeded and how many failed, of those that ended in a period."""
        outcomes = [put.has_succeeded for put in self.finished if start <= put.ended < start + seconds]
        return outcomes.count(True), outcomes.count(False)
