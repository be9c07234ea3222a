"""Fixtures of the packages' tests, which run.sh runs."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from engine import Engine, package


@pytest.fixture
def podman() -> Iterator[Engine]:
    # The directories of pytest are too long for the path of a socket.
    with tempfile.TemporaryDirectory() as directory, closing(Engine(Path(directory))) as engine:
        yield engine


@pytest.fixture
def image(podman: Engine) -> str:
    """Loads the image, and returns its name."""
    return podman("load", "--input", package("*-image-*")).split()[-1]
