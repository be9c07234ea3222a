"""Tests the package of release 0.1.2 against a server whose keys move to disk while that package has its store mapped.

The package is built from git, unless STAR_RELEASED_PACKAGE names a directory into which it is installed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import STAR, Cluster

RELEASE = "58aed83b"
KEYS = 10_000

PROGRAM = """
import os, sys, time
import starstore

assert starstore.__file__.startswith(os.environ["PYTHONPATH"]), starstore.__file__
store, keys = starstore.connect(sys.argv[1], timeout=60), [f"key-{number:05}" for number in range(int(sys.argv[2]))]
store.set(keys[0], keys[0].encode())
while not store.try_get(keys[0])[0]:
    time.sleep(0.01)
for first in range(0, len(keys), 100):
    store.set_many({key: key.encode() for key in keys[first : first + 100]})
    assert bytes(store[keys[first // 2]]) == keys[first // 2].encode()
for key in keys:
    assert key in store and bytes(store[key]) == key.encode(), key
assert store.get("missing") is None
assert list(store.keys("key-")) == keys
"""


@pytest.fixture
def released_package(tmp_path: Path) -> str:
    if given := os.environ.get("STAR_RELEASED_PACKAGE"):
        return given
    archive = subprocess.check_output(["git", "archive", RELEASE], cwd=Path(__file__).parents[3])
    subprocess.run(["tar", "-x"], input=archive, cwd=tmp_path, check=True)
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", "site", "./star/python"]
    subprocess.run(install, cwd=tmp_path, check=True)
    return str(tmp_path / "site")


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_no_key_on_disk_reads_as_absent(released_package: str, tmp_path: Path) -> None:
    settings = ("store.entries_max=2048", "store.capacity_bytes=64MiB", "store.key_index=on")
    cluster = Cluster(1, settings, tmp_path, "--data", str(tmp_path / "data"))
    try:
        address = cluster.addresses[0]
        environment = {**os.environ, "PYTHONPATH": released_package}
        subprocess.run([sys.executable, "-c", PROGRAM, address, str(KEYS)], env=environment, check=True)
        status = json.loads(subprocess.check_output([STAR, "status", "--json", "--connect", address]))
        assert status["storage"]["key_indexes"]["a"]["cold_keys"] > KEYS * 3 // 4
    finally:
        cluster.stop()
