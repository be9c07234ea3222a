"""Tests of a gateway whose cluster is unavailable."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest
from botocore.exceptions import ClientError
from gateway import single
from raw_http import fetch


def test_probes_and_requests_show_that_the_server_is_gone(tmp_path: Path) -> None:
    with ExitStack() as stack:
        with single(tmp_path, "--data", "data") as first:
            second = stack.enter_context(first.another())
            second.client().put_object(Bucket="star", Key="k", Body=b"data")
            # A probe has a short timeout, which a busy machine may miss.
            assert any(fetch(second, "/readyz").status == 200 for _ in range(30))
        assert [fetch(second, path).status for path in ("/livez", "/readyz", "/")] == [200, 503, 403]
        with pytest.raises(ClientError, match="SlowDown"):
            second.client().put_object(Bucket="star", Key="k", Body=b"later")
