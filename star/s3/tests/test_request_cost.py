"""Measures the gateway's CPU time for small requests. It prints figures, and asserts only the responses."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median

import pytest
from buckets import Bucket
from checks import KIB, data
from gateway import ADMIN, FLAGS, STAR, Gateway, running, single
from policies import set_policy, statement
from raw_http import Connection, Request
from signer import Signer

ROUNDS = 15
REQUESTS = 500
#: A busy machine gets fewer rounds of the access log's measurement.
MEASURE_SECONDS = 25
#: About as long as that of boto3.
USER_AGENT = "lib/1.2.3 " * 20


def cpu_ns(gateway: Gateway) -> int:
    threads = []
    for path in Path(f"/proc/{gateway.pid}/task").iterdir():
        # Other threads may end meanwhile.
        with suppress(FileNotFoundError, ProcessLookupError):
            if (path / "comm").read_text() in ("s3-0\n", "s3-access-log\n"):
                threads.append(path)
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
            command = [program, "s3", "--single", "--data", name, "--threads", "1", *FLAGS]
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


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_the_cost_of_the_access_log(tmp_path: Path) -> None:
    """Two gateways get their GETs of 1 KiB in turn, so other load affects both alike. The log's writer is included."""
    with ExitStack() as stack:
        log = tmp_path / "access"
        gateways = [
            stack.enter_context(single(tmp_path, "--threads", "1", *flags))
            for flags in ([], ["--access-log", str(log)])
        ]
        clients = []
        for gateway in gateways:
            Bucket(gateway.client(), "star").put("k", data(KIB))
            request = Signer(gateway).request("GET", "/star/k")
            request.headers["user-agent"] = USER_AGENT
            clients.append((stack.enter_context(Connection(gateway)), request))
        rounds: list[list[float]] = []
        deadline = time.monotonic() + MEASURE_SECONDS
        while len(rounds) < ROUNDS and time.monotonic() < deadline:
            before = [cpu_ns(gateway) for gateway in gateways]
            for connection, request in clients * REQUESTS * 2:
                assert connection.send(request).status == 200
            # The writer's last batch belongs to this round.
            time.sleep(0.3)
            rounds.append([(cpu_ns(one) - ns) / REQUESTS / 2000 for one, ns in zip(gateways, before, strict=True)])
    assert log.read_text().count('"GetObject"') == len(rounds) * REQUESTS * 2
    off, on = (median(column) for column in zip(*rounds, strict=True))
    ratios = sorted(with_log / without for without, with_log in rounds)
    print(f"signed GET: {off:.1f} µs without the access log, {on:.1f} µs with it")
    print(f"ratio: {median(ratios):.3f} ({ratios[0]:.3f} to {ratios[-1]:.3f} in {len(rounds)} rounds)")
