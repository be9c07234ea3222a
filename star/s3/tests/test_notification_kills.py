"""Tests that no event is lost when servers, gateways and the receiver are killed."""

from __future__ import annotations

import os
from functools import partial
from http.client import HTTPException
from itertools import cycle
from pathlib import Path

import pytest
from buckets import Bucket
from cluster import closed_cluster
from gateway import ADMIN, Gateway
from notifications import Hook, configure, rule
from ports import free_ports
from raw_http import send
from separate_servers import SeparateServers
from signer import Signer
from times import WAIT_SECONDS, wait_until
from webhook_receiver import Receiver
from webhook_trial import Attempt, Fault, ReceiverProcess, run_trial

pytestmark = pytest.mark.extended

SERVERS = "abc"


def check_trial(directory: Path, changes: int, rounds: int, is_versioned: bool) -> None:
    with SeparateServers(directory, SERVERS, ['store.capacity_bytes = "256 MiB"']) as cluster:
        cluster.star("keys", "init")
        for name in SERVERS:
            cluster.install(name)
            cluster.start(name)
        cluster.wait_until_well()
        receiver = ReceiverProcess(directory, free_ports(1))
        cluster.callback(receiver.kill)
        cluster.star("webhook", "add", "trial", receiver.url)

        gateways = [Gateway(0, directory, {"endpoint": f"http://127.0.0.1:{free_ports(1)}"}) for _ in range(2)]
        variables = [f"STAR_S3_ACCESS_KEY={ADMIN.id}", f"STAR_S3_SECRET_KEY={ADMIN.secret}"]
        commands = [["env", *variables, *cluster.command("s3", "--listen", gateway.host)] for gateway in gateways]
        processes = [cluster.spawn("gateway", command) for command in commands]

        def succeeds(gateway: Gateway, method: str, path: str, body: bytes = b"") -> bool:
            try:
                return send(gateway, Signer(gateway).request(method, path, body)).status < 300
            except (OSError, HTTPException, AssertionError):
                return False

        def connect() -> Attempt:
            turns = cycle(gateways)
            return lambda key, body: succeeds(next(turns), "PUT" if body else "DELETE", f"/trial/{key}", body or b"")

        def restart_gateway(number: int) -> None:
            processes[number].kill()
            processes[number].wait()
            processes[number] = cluster.spawn("gateway", commands[number])

        def restart_servers(names: str) -> None:
            cluster.kill(names)
            for name in names:
                cluster.start(name)
            cluster.wait_until_well()

        wait_until(lambda: succeeds(gateways[0], "PUT", "/trial"))
        bucket = Bucket(gateways[0].client(), "trial")
        configure(bucket.set_versioning() if is_versioned else bucket, rule("trial"))
        in_turn: list[Fault] = [
            *(partial(restart_gateway, number) for number in range(len(gateways))),
            *(partial(restart_servers, name) for name in SERVERS),
            receiver.restart,
        ]
        faults: list[Fault] = [*in_turn * rounds, partial(restart_servers, SERVERS)]
        result = run_trial(changes, connect, faults, receiver, WAIT_SECONDS)
        print(result)
        assert (result.missing, result.disordered, result.unexpected) == (0, 0, 0)
        cluster.assert_no_crash()


def test_a_small_trial_loses_no_event(tmp_path: Path) -> None:
    check_trial(tmp_path, 1500, 1, is_versioned=False)


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("is_versioned", [False, True])
def test_a_large_trial_loses_no_event(tmp_path: Path, is_versioned: bool) -> None:
    check_trial(tmp_path, int(os.environ.get("WEBHOOK_CHANGES", "100000")), 3, is_versioned)


def test_another_gateway_completes_and_announces_a_change(tmp_path: Path) -> None:
    with closed_cluster(tmp_path, 1, {}) as cluster, cluster.gateway() as first, Receiver().running() as receiver:
        bucket = Bucket.create(first.s3).set_versioning()
        hook = Hook(cluster.star, receiver)
        configure(bucket, rule(hook.name))
        bucket.put("k", b"")
        wait_until(hook.events)

        def has_event(size: int) -> bool:
            return any(event.size == size for event in hook.events())

        with cluster.gateway():
            for size, step in enumerate(["decided", "applied"], 1):
                first.crash_file.write_text(step)
                with pytest.raises(Exception, match="(?i)connection"):
                    bucket.put("k", bytes(size))
                # No client touches the key, and the first gateway stays dead.
                wait_until(partial(has_event, size))
                first.restart()
        assert [event.version_id for event in hook.events()] == bucket.versions()[::-1]
