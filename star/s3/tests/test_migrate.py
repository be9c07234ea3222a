"""Tests that the buckets of release 0.1.2, and lists of versions (format 1), work without any step of the operator."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

import pytest
import starstore
from buckets import Bucket
from checks import KIB, outcome, refused
from gateway import Gateway, single
from migrate_data import describe, unpack
from migrate_lists import RECORDS, histories, rewrite_as_lists
from policies import set_policy, statement
from test_full import FAST_DAYS, SMALL_MEMORY, delete_everything, fill_memory, prepare, wait_for_space
from test_model import chosen_seeds, complete, explaining_failure, runs
from test_restore_current import check_all_changes
from test_rollback import check_changes
from test_version_pages import ids, put_versions

pytestmark = pytest.mark.extended


def test_clients_see_no_change(tmp_path: Path) -> None:
    expected = unpack(tmp_path)
    for _ in range(2):
        with single(tmp_path, "--data", "data") as gateway:
            assert describe(gateway.client()) == expected


def test_a_backup_with_lists_is_restored(tmp_path: Path) -> None:
    expected = unpack(tmp_path)
    with single(tmp_path, "--data", "data") as gateway:
        gateway.star("backup", "file")
    assert b'{"versions":[' in (tmp_path / "file").read_bytes()
    with single(tmp_path, "--data", "new") as gateway:
        gateway.star("restore", "file")
        restored = describe(gateway.client())
        assert all("format" in record for record in histories(gateway.native()).values())
    for name in ("locked", "suspended"):
        assert restored[name] == expected[name]
    assert restored["history"]["objects"] == expected["history"]["objects"]
    assert len(restored["history"]["versions"]) == len(expected["history"]["versions"])


def test_old_buckets_accept_all_settings(tmp_path: Path) -> None:
    unpack(tmp_path)
    with single(tmp_path, "--data", "data") as gateway:
        bucket = Bucket(gateway.client(), "history")
        adder = Bucket(gateway.client(gateway.add_key("--add", "history/")), "history")
        adder.put("added")
        set_policy(bucket, statement("Deny", "DeleteObject", "history/*"))
        writer = Bucket(gateway.client(gateway.add_key("--write", "history/")), "history")
        assert outcome(lambda: writer.delete("many")) == outcome(writer.delete_bucket_policy) == "AccessDenied"
        gateway.star("s3", "quota", "history", "--objects", "1")
        assert outcome(lambda: bucket.put("many")) == "QuotaExceeded"


def test_released_versions_can_be_changed(tmp_path: Path) -> None:
    unpack(tmp_path)
    with single(tmp_path, "--data", "data") as gateway:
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


def test_a_listing_continues_across_the_conversion(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client()).set_versioning()
        written, listed = put_versions(bucket, 9), []
        rewrite_as_lists(gateway.native())
        for number, page in enumerate(bucket.version_pages(2)):
            listed += ids(page)
            bucket.delete("k", VersionId=listed[-1])
            if number == 1:
                newest = bucket.put("k")["VersionId"]
        assert listed == written
        assert bucket.versions() == [newest, *written[:-1:2]]


def write_long_list(gateway: Gateway, bucket: Bucket, markers: int) -> None:
    """Gives the key `k` a list of one version above many delete markers with random ids."""
    store = gateway.native()
    bucket.put("k")
    rewrite_as_lists(store)
    key = f"{RECORDS}{bucket.name}/#history/k"
    record = histories(store)[key]
    record["versions"][:0] = [{"id": f"{number:032x}", "added_ms": 1, "content": None} for number in range(markers)]
    store.set(key, json.dumps(record).encode())


@pytest.mark.parametrize("setting", ["capacity_bytes=8MiB", "entries_max=80"])
def test_lists_can_be_deleted_from_a_full_store(tmp_path: Path, setting: str) -> None:
    with single(tmp_path, *FAST_DAYS, *SMALL_MEMORY, f"--set=store.{setting}") as gateway:
        prepare(gateway)
        long = Bucket.create(gateway.client()).set_versioning()
        write_long_list(gateway, long, 1000)
        assert all("versions" in record for record in histories(gateway.native()).values())
        fill_memory(gateway)

        # The records of this key would not fit the reserve.
        assert long.delete("k")["DeleteMarker"]
        deleted = 0
        for page in long.version_pages(300):
            objects = [{"Key": "k", "VersionId": entry["VersionId"]} for entry in page]
            assert "Errors" not in long.delete_objects(Delete={"Objects": objects[::-1]})
            deleted += len(objects)
        assert deleted == 1002
        long.delete_bucket()

        fill_memory(gateway)
        delete_everything(gateway)
        wait_for_space(gateway)


def test_a_conversion_that_does_not_fit_is_given_up_and_repeated(tmp_path: Path) -> None:
    with single(tmp_path, *SMALL_MEMORY, "--set=store.entries_max=400") as gateway:
        store, bucket = gateway.native(), Bucket.create(gateway.client()).set_versioning()
        write_long_list(gateway, bucket, 100)
        with suppress(starstore.StoreFullError):
            for number in range(400):
                store.set(f"fill/{number}", bytes(KIB))
        store.delete_prefix("fill/10")
        store.delete_prefix("fill/11")

        markers = bucket.markers()
        bucket.put("k", b"new")
        (head,) = histories(store).values()
        assert len(head["inline"]["entries"]) == 102 and not head["intent"]
        assert list(store.scan(f"{RECORDS}{bucket.name}/#index/")), "the conversion has not begun"
        for marker in markers[-3:]:
            bucket.delete("k", VersionId=marker)

        store.delete_prefix("fill/")
        bucket.put("k", b"newest")
        (head,) = histories(store).values()
        assert "inline" not in head
        assert bucket.markers() == markers[:-3] and len(bucket.versions()) == 3


@pytest.mark.usefixtures("unguarded")
def test_a_restore_undoes_every_kind_of_change(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        check_all_changes(gateway, lambda: rewrite_as_lists(gateway.native()))


@pytest.mark.usefixtures("unguarded")
def test_every_change_is_rolled_back(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        check_changes(gateway, lambda: rewrite_as_lists(gateway.native()))


@pytest.mark.parametrize("seed", chosen_seeds() or [2])
def test_lists_agree_with_the_model(tmp_path: Path, seed: int) -> None:
    with runs(tmp_path, 3, {}) as begin:
        run = begin(seed, ())

        def rewrite(step: int) -> None:
            if step % 10 == 9:
                # This also records native deletes, whose ids depend on the version of the history record.
                run.compare_everything()
                rewrite_as_lists(run.cluster.native())

        with explaining_failure(run, seed, tmp_path, "lists_agree_with_the_model"):
            complete(run, rewrite)
