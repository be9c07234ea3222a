"""Runs a program on the folder of a revision."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING

from ..errors import UnavailableError
from .manifest import normalized_name
from .patterns import PathFilter, Patterns
from .read import get, read_during_outage

if TYPE_CHECKING:
    from ..client import Client
    from .folders import Folder

FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
#: A terminal sends these to all processes of its foreground group.
FROM_KEYBOARD = (signal.SIGINT, signal.SIGQUIT)


def open_folder(
    connect: Callable[[], Client], name: str, revision_id: str | None, include: Patterns, exclude: Patterns
) -> tuple[Folder, str, str]:
    """Returns a revision's folder, its path and its id. The command may run for weeks, so nothing stays pinned."""
    try:
        store = connect()
    except UnavailableError as outage:
        if revision_id is None:
            raise
        revision = read_during_outage(outage, None, normalized_name(name), revision_id, PathFilter(include, exclude))
    else:
        with closing(store):
            revision = get(store, name, revision_id, allow_patterns=include, ignore_patterns=exclude)
    return *revision._folder(tuple(revision.files)), revision.id


def run(folder: Folder, path: str, revision_id: str, command: list[str]) -> int:
    """Runs a command with a revision's path in place of `{}`, and returns its exit code."""
    environment = os.environ | {"STAR_REVISION_PATH": path, "STAR_REVISION_ID": revision_id}
    child: subprocess.Popen[bytes] | None = None
    early: list[int] = []

    def forward(number: int, _: object) -> None:
        if child is None:
            early.append(number)
        elif number not in FROM_KEYBOARD or not _is_in_foreground():
            child.send_signal(number)

    for number in FORWARDED:
        # A signal that is ignored, as under `nohup`, stays ignored in the command.
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, forward)
    arguments = ["{}".join(part.replace("{}", path) for part in argument.split("{{}}")) for argument in command]
    # With the descriptor, the folder stays even if this process is killed. The caller's descriptors are passed too.
    os.set_inheritable(folder.fileno(), True)
    try:
        child = subprocess.Popen(arguments, env=environment, close_fds=False)
    except OSError as error:
        print(f"error: cannot run {arguments[0]!r}: {error.strerror}", file=sys.stderr)
        return 127 if isinstance(error, FileNotFoundError) else 126
    for received in early:
        child.send_signal(received)
    code = child.wait()
    return code if code >= 0 else 128 - code


def _is_in_foreground() -> bool:
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
