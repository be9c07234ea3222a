"""Alerts for servers that are killed, paused, slow, restarted or in maintenance."""

from __future__ import annotations

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from deployment import Deployment, eventually, metric, request
from prometheus import LONG_INTERVAL_S, Prometheus

ONE_SERVER = '[control]\nbootstrap_wait_ms = 0\n[journal]\nsync = "off"'


def test_killed_servers(star: Deployment) -> None:
    one_down = ("StarServerDown c", "StarOneFailureFromOutage")
    two_down = ("StarServerDown b", "StarNotServed", "StarServerWithoutLease a")
    star.configure("abc")
    prometheus = Prometheus(star)
    star.start("abc")
    prometheus.await_healthy()

    star.run("server", "maintenance", "c", "--for=5min")
    eventually(lambda: bool(prometheus.query('min(star_cluster_server_maintenance{server="c"}) == 1')))
    star.kill("c")
    eventually(lambda: bool(prometheus.query("min(star_cluster_degraded_by_maintenance) == 1 and on () up == 0")))
    prometheus.await_silent(*one_down, "StarTargetDown c", "StarDegraded")
    star.run("server", "maintenance", "c", "--end")
    prometheus.await_firing("StarServerDown c", "StarOneFailureFromOutage", "StarTargetDown c")

    prometheus.await_silent(*two_down, "StarServerUnreachable c", "StarVoterFailed")
    star.kill("b")
    prometheus.await_firing("StarServerDown b", "StarNotServed", "StarServerWithoutLease a")
    prometheus.await_silent("StarServerDown a", "StarOneFailureFromOutage", "StarAllTargetsDown")

    star.kill("a")
    prometheus.await_firing("StarAllTargetsDown")
    prometheus.await_silent("StarClusterDown")

    star.start("ab")
    # It reaches the others, but is not at the address that they know.
    star.start("c", "--listen", "127.0.0.2")
    prometheus.await_firing("StarServerUnreachable c")

    star.kill("c")
    star.start("c")
    prometheus.await_healthy()
    prometheus.await_silent(*one_down, *two_down, "StarServerUnreachable c", "StarTargetDown c", "StarAllTargetsDown")


@pytest.mark.soak
def test_a_paused_leader_of_the_control_plane(star: Deployment) -> None:
    star.configure("abc")
    prometheus = Prometheus(star, LONG_INTERVAL_S)
    star.start("abc")
    prometheus.await_healthy()
    leader = max("abc", key=lambda name: metric(star.admin[name], "star_control_leader"))
    prometheus.await_silent(f"StarServerDown {leader}", f"StarTargetDown {leader}", "StarOneFailureFromOutage")
    star.pause(leader)
    prometheus.await_firing(f"StarServerDown {leader}", f"StarTargetDown {leader}", "StarOneFailureFromOutage")


def test_writes_that_wait_for_a_paused_server(star: Deployment) -> None:
    star.configure("ab", lease_ms=120_000)
    prometheus = Prometheus(star, LONG_INTERVAL_S)
    star.start("ab")
    prometheus.await_healthy()
    prometheus.await_silent("StarWritesStalled")
    star.pause("b")
    with ThreadPoolExecutor() as pool:
        write = pool.submit(star.ask, "a", {"type": "SET", "key": "key", "value": "value"})
        try:
            prometheus.await_firing("StarWritesStalled")
        finally:
            star.resume("b")
    assert json.loads(write.result())["status"] == "OK"
    prometheus.await_silent("StarWritesStalled")


@pytest.mark.timed
def test_a_slow_server(star: Deployment) -> None:
    def write() -> None:
        # Servers probe each other only while writes are late.
        while not is_done.wait(0.05):
            star.ask("a", {"type": "SET", "key": "key", "value": "value"})

    def stall() -> None:
        while not is_done.wait(0.1):
            star.pause("c")
            time.sleep(0.4)
            star.resume("c")

    star.configure("abc")
    # A scrape sends the slow server several requests in turn.
    prometheus = Prometheus(star, 2 * LONG_INTERVAL_S)
    star.start("abc")
    prometheus.await_healthy()
    prometheus.await_silent("StarServerSlow c")
    is_done = threading.Event()
    with ThreadPoolExecutor() as pool:
        tasks = [pool.submit(task) for task in (write, stall)]
        try:
            prometheus.await_firing("StarServerSlow c")
            eventually(lambda: star.attempt("status").stdout.startswith(b"Degraded: c is demoted because it is slow"))
            assert json.loads(star.run("status", "--check", "--json", code=5))["servers"][2]["state"] == "demoted"
            assert metric(star.admin["a"], "star_cluster_server_demoted", server="c") == 1
            eventually(lambda: "is demoted" in request(star.admin["c"], "/readyz")[1])
        finally:
            is_done.set()
    for task in tasks:
        task.result()


@pytest.mark.timed
def test_a_server_that_keeps_stalling(star: Deployment) -> None:
    def stall() -> None:
        star.pause("a")
        # Longer than the lease.
        time.sleep(1.1)
        star.resume("a")
        star.await_ready("a")

    star.configure("a", ONE_SERVER, lease_ms=1000)
    prometheus = Prometheus(star)
    star.start("a")
    prometheus.await_healthy()
    prometheus.await_silent("StarLeasesLost a")
    prometheus.await_firing("StarLeasesLost a", repeat=stall)


@pytest.mark.soak
def test_a_server_that_keeps_crashing(star: Deployment) -> None:
    def crash() -> None:
        star.kill("a")
        started = time.time()
        star.start("a")
        eventually(lambda: bool(prometheus.query(f"timestamp(star_build_info) > {started}")))

    star.configure("a", ONE_SERVER, lease_ms=1000)
    prometheus = Prometheus(star)
    star.start("a")
    prometheus.await_healthy()
    prometheus.await_silent("StarProcessRestarts a")
    prometheus.await_firing("StarProcessRestarts a", repeat=crash)
