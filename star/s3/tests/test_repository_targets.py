"""Tests of a backup repository on S3 servers that deviate, lose data or fail, and of its manners."""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import socket
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from buckets import Bucket
from checks import MIB
from faulty_proxy import Exchange, Proxy, proxy_to
from gateway import ADMIN, S3, STAR, Gateway, run
from ports import free_ports
from times import TIMEOUT

pytestmark = pytest.mark.extended

METHODS = ("GET", "PUT", "DELETE")
INTERNAL_ERROR = b"<Error><Code>InternalError</Code></Error>"
NOBODY = 65534


class Site:
    """A bucket with objects, and a second one for its repository behind `proxy`."""

    def __init__(self, gateway: Gateway, s3: S3, proxy: Proxy) -> None:
        self.gateway, self.proxy = gateway, proxy
        self.data, self.target = Bucket.create(s3), Bucket.create(s3)
        self.place = f"{proxy.endpoint}/{self.target.name}"
        self.backup = ("backup", "--json", "--bucket", self.data.name)
        self.restore = ("restore", "--json", "--bucket", self.data.name)

    def fill(self, count: int, size: int) -> dict[str, bytes]:
        objects = {f"{number:02}": random.Random(number).randbytes(size) for number in range(count)}
        for key, body in objects.items():
            self.data.put(key, body)
        return objects

    def clear(self) -> None:
        for key in self.data.keys(Prefix=""):
            self.data.delete(key)

    def contents(self) -> dict[str, bytes]:
        return {key: self.data.read(key) for key in self.data.keys(Prefix="")}

    def start(self, *words: str, **variables: str) -> subprocess.Popen[str]:
        environment = {**ADMIN.environment(), "STAR_REPO": self.place, "STAR_REPO_PASSPHRASE": "x", **variables}
        command, pipe = self.gateway.star_command(*words), subprocess.PIPE
        return subprocess.Popen(
            command, cwd=self.gateway.directory, env=environment, stdout=pipe, stderr=pipe, text=True
        )

    def star(self, *words: str, code: int = 0, **variables: str) -> str:
        """Returns the output, followed by the errors if the command is to fail."""
        process = self.start(*words, **variables)
        try:
            output, errors = process.communicate(timeout=2 * TIMEOUT)
        finally:
            process.kill()
        assert process.returncode == code, output + errors
        return output + errors if code else output


@pytest.fixture
def site(gateway: Gateway, s3: S3) -> Iterator[Site]:
    with proxy_to(gateway, METHODS) as proxy:
        yield Site(gateway, s3, proxy)


def reads_pack(exchange: Exchange) -> bool:
    return exchange.method == "GET" and "/packs/" in exchange.target


def test_init_refuses_wrong_ranges_but_takes_right_ones_with_status_200(site: Site) -> None:
    def like_rclone(exchange: Exchange) -> None:
        exchange.status = 200 if exchange.status == 206 else exchange.status

    def without_offsets(exchange: Exchange) -> None:
        like_rclone(exchange)
        exchange.headers.pop("content-range", None)

    def with_other_bytes(exchange: Exchange) -> None:
        exchange.body = exchange.body[::-1] if exchange.status == 206 else exchange.body

    for site.proxy.change in (without_offsets, with_other_bytes):
        assert "does not return" in site.star("repo", "init", code=1)
        assert site.target.keys() == []
    site.proxy.change = like_rclone
    objects = site.fill(3, 100_000)
    site.star("repo", "init")
    site.star(*site.backup)
    site.clear()
    site.star(*site.restore)
    assert site.contents() == objects


@pytest.mark.parametrize("form", ["cut", "status"])
def test_a_bad_block_costs_only_its_objects_and_the_next_run_repairs_it(site: Site, form: str) -> None:
    objects = site.fill(12, MIB // 2)
    site.star("repo", "init")
    site.star(*site.backup)
    pack = max(site.target.list_objects_v2()["Contents"], key=lambda row: row["Size"])["Key"]
    bad_offset = MIB + MIB // 4

    def damage(exchange: Exchange) -> None:
        if reads_pack(exchange) and exchange.target.endswith(pack) and exchange.status == 206:
            first = int(re.findall(r"\d+", exchange.headers["content-range"])[0])
            if first <= bad_offset < first + len(exchange.body):
                if form == "cut":
                    exchange.body = exchange.body[: bad_offset - first]
                else:
                    exchange.replace(500, INTERNAL_ERROR)

    site.proxy.change = damage
    site.clear()
    site.star(*site.restore, code=1)
    back = site.contents()
    assert back.items() < objects.items() and len(back) >= (9 if form == "cut" else 5), list(back)
    assert len(site.target.keys(Prefix="damage/")) == 1

    site.fill(12, MIB // 2)
    site.star(*site.backup)
    site.clear()
    site.star(*site.restore)
    assert site.contents() == objects


def test_outages_fail_no_backup_and_are_no_damage(site: Site) -> None:
    objects = site.fill(4, 300_000)
    site.star("repo", "init")
    site.star(*site.backup)
    attempts = Counter[str]()
    forms: list[Callable[[Exchange], None]] = [
        lambda exchange: exchange.replace(500, INTERNAL_ERROR),
        lambda exchange: exchange.replace(404, b"404 page not found"),
        lambda exchange: exchange.replace(200, b"<html>maintenance</html>"),
        lambda exchange: setattr(exchange, "is_dropped", True),
    ]

    def fail_in_every_form(exchange: Exchange) -> None:
        """Fails the first listing, read and write."""
        kind = f"{exchange.method} {'?' in exchange.target}"
        attempts[kind] += 1
        if attempts[kind] <= len(forms):
            forms[attempts[kind] - 1](exchange)

    port = free_ports(1)
    backup = site.start(*site.backup, "--repo", f"http://127.0.0.1:{port}/{site.target.name}")
    try:
        assert backup.stderr and "cannot connect" in backup.stderr.readline()
        with proxy_to(site.gateway, METHODS, ("127.0.0.1", port)) as late:
            late.change = fail_in_every_form
            output, errors = backup.communicate(timeout=2 * TIMEOUT)
    finally:
        backup.kill()
    assert backup.returncode == 0 and json.loads(output)["objects"] == 4, errors

    attempts.clear()

    def fail_only_packs(exchange: Exchange) -> None:
        """Lasts until one read has failed more often than damage takes. Afterwards, it cuts long bodies."""
        if reads_pack(exchange) and max(attempts.values(), default=0) < 9:
            wanted = exchange.request["range"]
            # The client compares with the first 256 KiB of other packs.
            attempts[exchange.target + wanted] += wanted != "bytes=0-262143"
            exchange.replace(500, INTERNAL_ERROR)
        elif reads_pack(exchange):
            is_long = len(exchange.body) > 101_000
            exchange.body = exchange.body[:100_000] + INTERNAL_ERROR if is_long else exchange.body

    site.proxy.change = fail_only_packs
    site.clear()
    site.star(*site.restore)
    assert site.contents() == objects and site.target.keys(Prefix="damage/") == []


@pytest.mark.skipif(not shutil.which("unshare"), reason="unshare is not installed")
@pytest.mark.parametrize(("dead", "alive"), [("127.0.0.2", "127.0.0.3"), ("127.0.0.3", "127.0.0.2")])
def test_an_address_that_drops_packets_hides_no_other(
    gateway: Gateway, bucket: Bucket, tmp_path: Path, dead: str, alive: str
) -> None:
    (tmp_path / "hosts").write_text("127.0.0.2 store.test\n127.0.0.3 store.test\n")
    (tmp_path / "host.conf").write_text("multi on\n")
    with ExitStack() as stack:
        port = stack.enter_context(proxy_to(gateway, METHODS, (alive, free_ports(1)))).server_port
        # The kernel drops the packets for a listener whose queue is full.
        stack.enter_context(socket.create_server((dead, port), backlog=0))
        stack.enter_context(socket.create_connection((dead, port)))
        script = f'mount --bind hosts /etc/hosts && "$0" repo init --repo http://store.test:{port}/{bucket.name}'
        variables = {"STAR_REPO_PASSPHRASE": "x", "RESOLV_HOST_CONF": "host.conf", "no_proxy": "*"}
        command = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", script, STAR]
        run(command, tmp_path, {**ADMIN.environment(), **variables})


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_all_that_root_writes_belongs_to_the_owner_of_the_directory(site: Site, tmp_path: Path) -> None:
    os.chown(tmp_path, NOBODY, NOBODY)
    site.place = str(tmp_path)
    site.fill(1, 10)
    site.star("repo", "init")
    site.star(*site.backup)
    assert len(list(tmp_path.glob("packs/*/*"))) > 1
    assert {(path.stat().st_uid, path.stat().st_gid) for path in tmp_path.rglob("*")} == {(NOBODY, NOBODY)}


@pytest.mark.parametrize("kind", ["bucket", "directory"])
def test_the_rate_is_limited_in_both_directions(site: Site, tmp_path: Path, kind: str) -> None:
    site.place = site.place if kind == "bucket" else str(tmp_path)
    objects = site.fill(4, 500_000)
    assert "at least 100K" in site.star("repo", "init", "--limit-rate", "0", code=2)
    assert "STAR_REPO_LIMIT_RATE" in site.star("repo", "init", code=2, STAR_REPO_LIMIT_RATE="fast")
    site.star("repo", "init")
    began = time.monotonic()
    site.star(*site.backup, "--limit-rate", "500K")
    assert time.monotonic() - began > 3.5
    site.clear()
    began = time.monotonic()
    site.star(*site.restore, STAR_REPO_LIMIT_RATE="500 KB/s")
    assert time.monotonic() - began > 3.5
    assert site.contents() == objects
