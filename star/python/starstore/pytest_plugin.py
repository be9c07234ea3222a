"""The pytest fixture `star_store`. pytest loads this module through the package's entry point."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from .server import PrivateStore, serve


@pytest.fixture
def star_store() -> Iterator[PrivateStore]:
    """A client of an empty, temporary Star store that only this test uses. `star_store.address` is its address."""
    with serve() as store:
        yield store
