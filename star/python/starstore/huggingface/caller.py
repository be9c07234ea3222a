"""Reports warnings at the caller of this package, however deep the call is."""

from __future__ import annotations

import inspect
import traceback
import warnings
from itertools import takewhile


def warn(message: str) -> None:
    """Gives a `RuntimeWarning` at the line that has called this package."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    own = takewhile(lambda frame: frame.f_globals.get("__package__") == __package__, frames)
    warnings.warn(message, RuntimeWarning, stacklevel=len(list(own)) + 1)
