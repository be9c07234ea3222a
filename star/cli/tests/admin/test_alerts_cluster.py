"""Alerts for faults during which every server runs: cut links, a failed control plane, and changes of the members."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from deployment import Deployment, eventually, program
from prometheus import Prometheus
from small_disks import SmallDisks


@pytest.mark.parametrize("ends", ["one end", pytest.param("both ends", marks=pytest.mark.soak)])
def test_a_link_is_cut(star: Deployment, ends: str) -> None:
    star.configure("abc", "[faults]\nallow = true")
    prometheus = Prometheus(star)
    star.start("abc")
    prometheus.await_healthy()
    prometheus.await_silent("StarLinkDown", "StarServerWithoutStars", "StarDegraded")
    star.run("fault", "fail-link", "--at", "a", "b")
    if ends == "both ends":
        star.run("fault", "fail-link", "--at", "b", "a")
    prometheus.await_firing("StarLinkDown")
    # Either a or b leaves the stars.
    prometheus.await_firing("StarServerWithoutStars")
    prometheus.await_firing("StarDegraded")


def test_full_disks_of_a_journal_and_of_a_voter(star: Deployment) -> None:
    def start_c() -> None:
        star.start("c", f"--set=control.directory={star.directory / 'c'}", wrapper=disks.wrapper)

    disks = SmallDisks(star, b="1g", c="4m")
    star.configure("abc")
    prometheus = Prometheus(star)
    star.start("a")
    star.start("b", f"--set=journal.directory={star.directory / 'b'}", wrapper=disks.wrapper)
    start_c()
    prometheus.await_healthy()

    prometheus.await_silent("StarDiskNearlyFull b")
    disks.fill("b", free_bytes=100 * 2**20)
    prometheus.await_firing("StarDiskNearlyFull b")
    disks.free("b")

    prometheus.await_silent("StarDiskNearlyFull b", "StarVoterFailed")
    # The voter's files reserve space, so a full disk stops it only when it needs new ones.
    star.kill("c")
    shutil.rmtree(disks.directory / "c/star")
    disks.fill("c")
    start_c()
    eventually(lambda: b"control-plane member of c has failed" in star.attempt("status").stdout)
    prometheus.await_firing("StarVoterFailed")


@pytest.mark.soak
def test_a_wiped_server_copies_slowly(star: Deployment) -> None:
    star.configure("abc", '[replication]\ncopy_bytes_per_second = "64 KiB"')
    prometheus = Prometheus(star)
    star.start("abc")
    star.await_ready("abc")
    # The copy takes over 30 minutes.
    for number in range(128):
        star.run("set", f"key-{number}", "--timeout=60s", stdin=bytes(2**20))
    prometheus.await_healthy()
    prometheus.await_silent("StarDegraded")
    star.kill("c")
    shutil.rmtree(star.directory / ".star/journal/star/c")
    shutil.rmtree(star.directory / ".star/control/star/c")
    Path(star.environment["STAR_STORE__DIRECTORY"], "star/c").unlink()
    star.start("c")
    eventually(lambda: bool(prometheus.query('rate(star_catch_up_objects_total{server="c"}[1m]) > 0')))
    prometheus.await_silent("StarServerDown c", "StarServerWithoutStars c")
    prometheus.await_firing("StarDegraded")


@pytest.mark.soak
def test_a_removed_server_is_not_replaced(star: Deployment) -> None:
    star.configure("abc")
    prometheus = Prometheus(star)
    star.start("abc")
    prometheus.await_healthy()
    prometheus.await_silent("StarOneFailureFromOutage")
    star.kill("c")
    star.run("server", "remove", "c")
    eventually(lambda: bool(prometheus.query("max(star_cluster_servers) == 2")))
    prometheus.await_silent("StarServerDown c")
    prometheus.await_firing("StarOneFailureFromOutage")


@pytest.mark.soak
def test_redis_is_down(star: Deployment) -> None:
    host, port = star.reserve().split(":")
    redis = star.spawn(program("redis-server"), "--bind", host, "--port", port, "--save", "", "--logfile", "redis.log")
    star.configure("a", f'[control]\nbackend = "redis"\nredis_url = "redis://{host}:{port}/0"')
    prometheus = Prometheus(star)
    star.start("a")
    prometheus.await_healthy()
    prometheus.await_silent("StarNotServed", "StarServerWithoutLease a")
    redis.kill()
    prometheus.await_firing("StarNotServed", "StarServerWithoutLease a")
