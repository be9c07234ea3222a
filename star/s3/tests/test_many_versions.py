"""Tests that a key may have any number of versions, and that a write does not cost more because of them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from buckets import Bucket
from gateway import Gateway, single
from raw_http import Connection
from signer import Signer

pytestmark = pytest.mark.extended

BATCH = 20


def put_all(gateway: Gateway, keys: list[str]) -> int:
    """Writes 10 bytes to each key in turn. Returns how many bytes the process, with its server, sent to disk."""

    def written() -> int:
        return int(re.findall(r"^write_bytes: (\d+)", Path(f"/proc/{gateway.pid}/io").read_text(), re.MULTILINE)[0])

    before, signer = written(), Signer(gateway)
    with Connection(gateway) as connection:
        for key in keys:
            response = connection.send(signer.request("PUT", f"/star/{key}", b"0123456789"))
            assert response.status == 200, response
    return written() - before


@pytest.mark.parametrize("count", [200, pytest.param(50_000, marks=[pytest.mark.soak, pytest.mark.timeout(3600)])])
def test_a_write_costs_the_same_behind_many_versions(tmp_path: Path, count: int) -> None:
    with single(tmp_path, "--data", "data") as gateway:
        bucket = Bucket(gateway.client(), "star").set_versioning()
        for _ in range(count // 100):
            put_all(gateway, ["many"] * 100)
        # The minimum leaves out the batches during which the server began a log file or wrote a snapshot.
        to_new, to_many = [], []
        for batch in range(5):
            to_new.append(put_all(gateway, [f"new/{batch}/{number}" for number in range(BATCH)]))
            to_many.append(put_all(gateway, ["many"] * BATCH))
        print(f"bytes to disk for {BATCH} writes: to new keys {to_new}, behind {count} versions {to_many}")
        if not any(to_new):
            pytest.skip("needs a temporary directory on a disk")
        assert min(to_many) <= 1.5 * min(to_new)

        versions = bucket.versions(Prefix="many")
        assert len(versions) == len(set(versions)) == count + 5 * BATCH
        bucket.delete("many", VersionId=bucket.delete("many")["VersionId"])
        bucket.delete("many", VersionId=versions[0])
        assert bucket.head("many")["VersionId"] == versions[1]
        assert bucket.read("many", VersionId=versions[-1]) == b"0123456789"
