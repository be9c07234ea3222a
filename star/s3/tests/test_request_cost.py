"""Measures the gateway's CPU time for small requests. It prints figures, and asserts only the responses."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import pytest
from buckets import Bucket
from checks import KIB, data
from gateway import ADMIN, FLAGS, STAR, Gateway, running
from policies import set_policy, statement
from raw_http import Connection, Request
from signer import Signer

ROUNDS = 15
REQUESTS = 500


def cpu_ns(gateway: Gateway) -> int:
    threads = [path for path in Path(f"/proc/{gateway.pid}/task").iterdir() if (path / "comm").read_text() == "s3-0\n"]
    return sum(int((path / "schedstat").read_text().split()[0]) for path in threads)


def microseconds(gateway: Gateway, request: Request) -> float:
    with Connection(gateway) as connection:
        before = cpu_ns(gateway)
        for _ in range(REQUESTS):
            assert connection.send(request).status == 200
        return (cpu_ns(gateway) - before) / REQUESTS / 1000


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_the_cost_of_small_requests(tmp_path: Path) -> None:
    """`STAR_BASELINE` may name another program, which is measured in the same rounds."""
    rows: dict[str, tuple[Gateway, Request]] = {}
    with ExitStack() as stack:
        for name, program in {"this": STAR, "baseline": os.environ.get("STAR_BASELINE")}.items():
            if not program:
                continue
            command = [program, "s3", "--single", "--threads", "1", *FLAGS]
            gateway = stack.enter_context(running(command, tmp_path, ADMIN.environment()))
            Bucket.create(gateway.client(), "private").put("k", data(KIB))
            rows[f"signed GET, {name}"] = gateway, Signer(gateway).request("GET", "/private/k")
            rows[f"signed PUT, {name}"] = gateway, Signer(gateway).request("PUT", "/private/other", data(KIB))
        gateway = rows["signed GET, this"][0]
        public = Bucket.create(gateway.client(), "public")
        public.put("k", data(KIB))
        set_policy(public, statement("Allow", "GetObject", "public/*"))
        rows["anonymous GET, this"] = gateway, Request("GET", "/public/k", {"host": gateway.host})
        rounds = [{name: microseconds(*row) for name, row in rows.items()} for _ in range(ROUNDS)]
    for name in sorted(rows):
        print(f"{name}: {median(one[name] for one in rounds):.1f} µs")
