"""Tests the package against a cluster that requires keys."""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import pickle
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec
import numpy as np
import pytest
from conftest import STAR, running
from times import TIMEOUT

import starstore
import starstore.aio


class Closed:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.folder = f"cluster.keys_directory={directory}/keys"
        self.address = ""

    def keys(self, *words: str) -> None:
        connect = ["--connect", self.address] if self.address else []
        subprocess.run([STAR, "--set", self.folder, *connect, "keys", *words], cwd=self.directory, check=True)

    def add(self, name: str, *rights: str) -> Path:
        self.keys("add", name, *rights)
        return self.directory / f"{name}.key"


@pytest.fixture(scope="module")
def closed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Closed]:
    closed = Closed(tmp_path_factory.mktemp("keys"))
    closed.keys("init")
    # A small array then has many chunks. A large one can take so long on a busy machine that its hold expires.
    with running(3, closed.folder, "limits.value_bytes_max=256KiB") as cluster:
        closed.address = cluster.addresses[0]
        yield closed


def test_a_key_file_gives_addresses_and_rights(closed: Closed) -> None:
    admin = starstore.connect(key_file=closed.add("admin", "--admin"), timeout=TIMEOUT)
    admin["img/logo"], admin["private"] = b"logo", b"private"
    shop = starstore.connect(key_file=closed.add("shop", "--write", "shop/", "--read", "img/"), timeout=TIMEOUT)
    array = np.arange(20 << 16, dtype=np.uint32)
    shop.set_array("shop/array", array)
    assert np.array_equal(shop.get_array("shop/array"), array)
    assert not shop["shop/array"].in_place
    assert list(shop) == ["img/logo", "shop/array"]
    for refused in (lambda: shop["private"], lambda: shop.set("img/logo", b""), lambda: shop.stat("private")):
        with pytest.raises(starstore.AccessDeniedError, match="may not"):
            refused()
    assert bytes(admin["img/logo"]) == b"logo"


def test_a_missing_or_unreadable_key_is_a_permission_error(closed: Closed, tmp_path: Path) -> None:
    with pytest.raises(PermissionError, match="requires keys"):
        starstore.connect(closed.address)
    with pytest.raises(starstore.AccessDeniedError, match="cannot read the key file"):
        starstore.connect(key_file=tmp_path / "absent.key")


def test_forks_and_pickles_keep_the_key_without_its_secret(
    closed: Closed, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    path = closed.add("worker", "--write", "worker/")
    monkeypatch.chdir(closed.directory)
    store = starstore.connect(key_file=path.name, timeout=TIMEOUT)
    monkeypatch.chdir(tmp_path)
    store["worker/parent"] = b"before"
    child = multiprocessing.get_context("fork").Process(target=store.set, args=("worker/child", b"forked"))
    child.start()
    child.join()
    assert bytes(store["worker/child"]) == b"forked"
    pickled = pickle.dumps(store)
    assert json.loads(path.read_text())["secret"].encode() not in pickled
    assert bytes(pickle.loads(pickled)["worker/parent"]) == b"before"


def test_the_variable_applies_to_asyncio_and_fsspec_but_not_to_a_private_store(
    closed: Closed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STAR_KEY_FILE", str(closed.add("files", "--write", "files/")))
    files = fsspec.filesystem("star", timeout=TIMEOUT, skip_instance_cache=True)
    files.pipe("files/a/b.txt", b"text")
    assert files.ls("files/a", detail=False) == ["files/a/b.txt"]
    with pytest.raises(PermissionError):
        files.cat("elsewhere")

    async def read() -> bytes:
        async with await starstore.aio.connect(timeout=TIMEOUT) as store:
            return await store.read("files/a/b.txt")

    assert asyncio.run(read()) == b"text"
    with starstore.serve() as private:
        private["k"] = b"v"
        assert bytes(starstore.connect(private.address, key_file="")["k"]) == b"v"


def test_a_revocation_ends_requests_and_watches(closed: Closed) -> None:
    store = starstore.connect(key_file=closed.add("brief", "--write", "brief/"), timeout=TIMEOUT)
    store["brief/k"] = b"v"
    changes = store.watch("brief/")
    closed.keys("revoke", "brief")
    with pytest.raises(starstore.AccessDeniedError, match="revoked"):
        store.get("brief/k")
    with pytest.raises(starstore.AccessDeniedError, match="revoked"):
        next(event for event in changes if not event.missed)


def test_the_json_example_logs_in(
    closed: Closed, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    closed.keys("add", "json", "--write", "json/", "--output", str(tmp_path / "shop.key"))
    monkeypatch.chdir(tmp_path)
    page = Path(os.environ["STAR_EXAMPLES"]).with_name("json.md").read_text()
    plain, with_key = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[:2]
    names: dict[str, Any] = {}
    exec(plain.split("\nserver = ")[0] + with_key.replace("7000", closed.address.split(":")[1]), names)
    with names["server"] as server:
        assert capsys.readouterr().out == "{'status': 'OK'}\n"
        assert names["ask"](server, type="GET", key="other")["code"] in ("FORBIDDEN", "NO_LEASE")
