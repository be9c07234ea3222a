"""Tests that buckets of release 0.1.2 keep working, before and after `star upgrade finalize`."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest
from buckets import Bucket
from checks import refused
from gateway import Gateway, single
from released_data import describe, unpack
from times import TIMEOUT


def s3_format(gateway: Gateway) -> int:
    return int(json.loads(gateway.star("upgrade", "status", "--json"))["s3_format"])


def test_a_new_cluster_has_the_new_records(gateway: Gateway) -> None:
    assert s3_format(gateway) == 2


def test_clients_see_no_change(tmp_path: Path) -> None:
    expected = unpack(tmp_path)
    with single(tmp_path, "--data", "data") as gateway:
        s3 = gateway.client()
        assert describe(s3) == expected
        assert s3_format(gateway) == 1
        for _ in range(2):
            gateway.star("upgrade", "finalize")
            assert s3_format(gateway) == 2
            assert describe(s3) == expected
    with single(tmp_path, "--data", "data") as gateway:
        assert s3_format(gateway) == 2
        assert describe(gateway.client()) == expected


def test_an_interrupted_finalize_must_be_repeated(tmp_path: Path) -> None:
    expected = unpack(tmp_path)
    (tmp_path / "crash").write_text("applied")
    with single(tmp_path, "--data", "data") as gateway:
        command, variables = gateway.star_command("upgrade", "finalize"), {**os.environ, "STAR_S3_CRASH_FILE": "crash"}
        assert subprocess.run(command, cwd=tmp_path, env=variables, timeout=TIMEOUT).returncode < 0
        status = gateway.star("upgrade", "status")
        assert status.startswith("not finalized") and "run it again" in status
        gateway.star("upgrade", "finalize")
        assert gateway.star("upgrade", "status").startswith("finalized")
        assert describe(gateway.client()) == expected


@pytest.mark.parametrize("finalizes", [False, True], ids=["old records", "migrated"])
def test_released_versions_can_be_changed(tmp_path: Path, finalizes: bool) -> None:
    unpack(tmp_path)
    with single(tmp_path, "--data", "data") as gateway:
        if finalizes:
            gateway.star("upgrade", "finalize")
        history, suspended, locked = (Bucket(gateway.client(), name) for name in ("history", "suspended", "locked"))

        for version in locked.versions():
            with refused(403, "AccessDenied"):
                locked.delete("k", VersionId=version)

        newest, _, oldest = suspended.versions(Prefix="null in the middle")
        suspended.put("null in the middle")
        assert suspended.versions(Prefix="null in the middle") == ["null", newest, oldest]

        for key in ("before versioning", "written natively"):
            old = history.versions(Prefix=key)
            assert [history.put(key)["VersionId"], *old] == history.versions(Prefix=key)
        history.delete("deleted natively", VersionId=history.markers(Prefix="deleted natively")[0])
        assert history.read("deleted natively") == b"older"

        # Each page begins behind a deleted version, whose id has no order.
        old, listed = history.versions(Prefix="many"), []
        new = history.put("many")["VersionId"]
        for page in history.version_pages(5, Prefix="many"):
            for entry in page:
                listed.append(entry["VersionId"])
                if len(listed) > 3:
                    history.delete("many", VersionId=entry["VersionId"])
        assert listed == [new, *old] and history.versions(Prefix="many") == listed[:3]

        for bucket in (history, suspended):
            for page in bucket.version_pages(2):
                for entry in page:
                    bucket.delete(entry["Key"], VersionId=entry["VersionId"])
            bucket.delete_bucket()
