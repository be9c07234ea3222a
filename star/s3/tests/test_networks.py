"""Real servers with stale DNS, distant sites, an overloaded machine, and kills while the cluster grows and shrinks."""

from __future__ import annotations

import os
import random
import shutil
import statistics
import subprocess
import time
from pathlib import Path

import pytest
from buckets import Bucket
from checked_load import checked_load
from named_cluster import NamedCluster
from times import TIMEOUT, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.timed]
SOAK = [pytest.mark.soak, pytest.mark.timeout(4 * 3600)]
SITES = {"ab": 20, "ac": 110, "bc": 250}


def test_servers_that_get_each_others_addresses_serve_once_dns_is_current(tmp_path: Path) -> None:
    with NamedCluster(tmp_path, 1500) as cluster:
        cluster.boot()
        cluster.succeed("set", "k", "value")
        for name in "abc":
            cluster.stop(name, kill=True)
        cluster.ips.update(a=cluster.ips["b"], b=cluster.ips["c"], c=cluster.ips["a"])
        cluster.publish()
        for name in "abc":
            cluster.start(name)
        wait_until(lambda: "leads to server" in cluster.status()["health"]["summary"])
        time.sleep(3)
        cluster.update_dns()
        cluster.wait_until_well()
        assert cluster.star("get", "k").stdout.strip() == "value"

        cluster.dns["client"]["b"] = cluster.ips["c"]
        cluster.publish()
        assert f"its address {cluster.addr('b')} leads to server c" in cluster.status()["health"]["summary"]


def test_a_gateway_serves_although_it_cannot_reach_the_leader_of_the_control_plane(tmp_path: Path) -> None:
    with NamedCluster(tmp_path, 3000) as cluster:
        cluster.succeed("keys", "init")
        cluster.boot()
        cluster.dns["client"][cluster.status()["plane"]["leader"]] = "127.0.0.99"
        cluster.publish()
        bucket = Bucket(cluster.gateway().client(), "data")
        bucket.put("key", b"value")
        assert bucket.read("key") == b"value"


def test_writes_continue_while_one_server_resolves_a_name_to_another_server(tmp_path: Path) -> None:
    with NamedCluster(tmp_path, 3000) as cluster:
        cluster.boot()
        cluster.stop("a")
        # It needs the control plane's leader to get a lease.
        wait_until(lambda: cluster.status()["plane"]["leader"] in ("b", "c"))
        leader, follower = "bc" if cluster.status()["plane"]["leader"] == "b" else "cb"
        cluster.dns["a"][follower] = cluster.ips[leader]
        cluster.publish()
        cluster.start("a")
        wait_until(lambda: f"a cannot reach {follower}" in cluster.star("status").stdout)
        assert "check DNS" in (tmp_path / "a.log").read_text()
        for number in range(16):
            cluster.succeed("set", f"k{number}", "value")
        cluster.update_dns()
        cluster.wait_until_well()


@pytest.mark.parametrize(
    ("restarts", "stale_s", "lease_ms"),
    [pytest.param(2, 3, 3000, id="short", marks=pytest.mark.long), pytest.param(30, 30, 600, id="long", marks=SOAK)],
)
def test_rolling_restarts_with_new_addresses_fail_no_request(
    tmp_path: Path, restarts: int, stale_s: int, lease_ms: int
) -> None:
    with NamedCluster(tmp_path, lease_ms) as cluster:
        cluster.succeed("keys", "init")
        cluster.boot()
        with checked_load(Bucket(cluster.gateway().client(), "data")) as latencies:
            for number in range(int(os.environ.get("ROUNDS", restarts))):
                name = cluster.status()["plane"]["leader"] if number % 2 == 0 else "abc"[number % 3]
                cluster.stop(name)
                cluster.ips[name] = f"127.0.0.{21 + number}"
                cluster.publish()
                cluster.start(name)
                time.sleep(stale_s)
                cluster.update_dns()
                cluster.wait_until_well()
        print(f"{len(latencies)} requests; the slowest took {max(latencies) * 1e3:.0f} ms; lease {lease_ms} ms")


def test_distant_sites_name_the_lease_that_they_need_and_serve_with_it(tmp_path: Path) -> None:
    with NamedCluster(tmp_path, 600) as cluster:
        cluster.succeed("keys", "init")
        cluster.add_distance(SITES)
        for name in "abc":
            cluster.start(name)
        wait_until(lambda: "set [control] lease_ttl_ms to" in cluster.star("status").stdout)
        for name in "abc":
            cluster.stop(name, kill=True)
        for name in "abc":
            cluster.start(name, "serve", "--name", name, "--set=control.lease_ttl_ms=3s")
        cluster.wait_until_well()
        with checked_load(Bucket(cluster.gateway().client(), "data")) as latencies:
            wait_until(lambda: len(latencies) >= 20)
            writes, reads = statistics.median(latencies[::2]), statistics.median(latencies[1::2])
            cluster.stop(cluster.status()["plane"]["leader"], kill=True)
            before = len(latencies)
            wait_until(lambda: len(latencies) >= before + 10)
        print(f"median PUT {writes * 1e3:.0f} ms, GET {reads * 1e3:.0f} ms; the slowest took {max(latencies):.1f} s")


def test_the_first_start_names_a_server_that_lacks_the_keys(tmp_path: Path) -> None:
    with NamedCluster(tmp_path, 3000) as cluster:
        cluster.succeed("keys", "init")
        cluster.start("a")
        cluster.start("b", "serve", "--name", "b", "--set=cluster.keys_directory=/dev/null")
        wanted = "needs all of its members: start c; b runs, but cannot take part"
        wait_until(lambda: wanted in cluster.star("status").stdout, explain=lambda: cluster.star("status").stdout)


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_every_request_succeeds_beside_busy_processes(tmp_path: Path) -> None:
    seconds = int(os.environ.get("SECONDS_OF_LOAD", 300))
    with NamedCluster(tmp_path, 10_000) as cluster:
        cluster.boot()
        with checked_load(Bucket(cluster.gateway().client(), "data")) as latencies:
            busy = ["timeout", str(seconds), "sh", "-c", "while :; do :; done"]
            for process in [subprocess.Popen(busy) for _ in range(50)]:
                process.wait()
        print(f"{len(latencies)} requests; the slowest took {max(latencies):.1f} s")


@pytest.mark.parametrize("rounds", [pytest.param(200, marks=SOAK)])
def test_growing_and_shrinking_ends_despite_kills(tmp_path: Path, rounds: int) -> None:
    seed = int(os.environ.get("SEED", time.time()))
    print(f"SEED={seed}")
    chance = random.Random(seed)
    with NamedCluster(tmp_path, 600) as cluster:

        def start(name: str) -> None:
            added = ("server", "add", name, cluster.addr(name), "--connect", cluster.addr("a"))
            cluster.start(name, *(added if name in "de" else ()))

        def kill_some() -> None:
            for _ in range(chance.randint(1, 3)):
                time.sleep(chance.random())
                names = chance.sample(sorted(cluster.servers), chance.randint(1, 2))
                for name in names:
                    cluster.stop(name, kill=True)
                time.sleep(chance.random())
                for name in names:
                    start(name)

        cluster.boot()
        bucket = Bucket(cluster.gateway().client(), "data")
        objects = {f"object{number}": os.urandom(100_000) for number in range(100)}
        for key, body in objects.items():
            bucket.put(key, body)
        for number in range(int(os.environ.get("ROUNDS", rounds))):
            print(f"round {number}", flush=True)
            start("d")
            start("e")
            kill_some()
            cluster.wait_until_well(TIMEOUT)
            for name in "de":
                cluster.succeed("server", "drain", name, "--no-wait")
            kill_some()
            for name in "de":
                cluster.succeed("server", "drain", name)
            for name in "de":
                cluster.stop(name)
                cluster.succeed("server", "remove", name)
                for directory in [*tmp_path.glob(f".star/*/star/{name}"), *tmp_path.glob(f".star/*/{name}")]:
                    shutil.rmtree(directory)
                Path(cluster.shm, "star", name).unlink(missing_ok=True)
            cluster.wait_until_well(TIMEOUT)
            assert all(bucket.read(key) == body for key, body in objects.items())
