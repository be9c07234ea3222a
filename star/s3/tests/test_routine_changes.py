"""Changes of the keys, and restarts, under clients that keep running."""

from __future__ import annotations

import json
import socket
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from botocore.exceptions import ClientError
from buckets import Bucket
from checked_load import checked_load
from gateway import ADMIN, Key, single
from named_cluster import NamedCluster
from times import wait_until

pytestmark = pytest.mark.extended


def test_a_change_of_the_ca_fails_no_request(tmp_path: Path) -> None:
    with NamedCluster(tmp_path) as cluster:
        cluster.succeed("keys", "init")
        cluster.boot()
        with checked_load(Bucket(cluster.gateway().client(), "data")) as latencies:
            wait_until(lambda: len(latencies) > 20)
            for step in ("begin", "switch", "finish"):
                cluster.succeed("keys", "rotate", step)
            wait_until(lambda: "a change of the CA" not in cluster.star("status").stdout)
            time.sleep(2)


def test_a_gateway_gives_up_its_first_key_when_the_cluster_is_closed(tmp_path: Path) -> None:
    with NamedCluster(tmp_path) as cluster:
        cluster.boot()
        gateway = cluster.gateway(AWS_ACCESS_KEY_ID=ADMIN.id, AWS_SECRET_ACCESS_KEY=ADMIN.secret)
        old = Bucket(gateway.client(), "data")
        cluster.succeed("keys", "init")
        cluster.succeed("keys", "add", "app", "--admin")
        old.put("k", b"while the cluster is open")
        cluster.succeed("keys", "require", "--force")

        def is_refused() -> bool:
            try:
                old.read("k")
            except ClientError as error:
                return bool(error.response["Error"]["Code"] == "InvalidAccessKeyId")
            return False

        wait_until(is_refused)
        fields = json.loads((tmp_path / "app.key").read_text())
        new = Bucket(gateway.client(Key(fields["id"], fields["secret"])), "data")
        new.put("k", b"with a client key")
        assert new.read("k") == b"with a client key"


@pytest.mark.parametrize("is_port_taken", [False, True])
def test_a_local_client_finds_a_restarted_single_gateway(tmp_path: Path, is_port_taken: bool) -> None:
    with single(tmp_path, "--data", "data") as gateway:
        store = gateway.native()
        store["star/model"] = b"x" * 500_000
        port = int(json.loads((tmp_path / "data/client.key").read_text())["addresses"][0].split(":")[1])
    with ExitStack() as stack:
        if is_port_taken:
            # Bound, but not listening: connections are refused.
            taken = stack.enter_context(socket.socket())
            taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            taken.bind(("127.0.0.1", port))
            taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        stack.enter_context(single(tmp_path, "--data", "data"))
        assert store["star/model"] == b"x" * 500_000
        store["star/other"] = b"written"
