"""Tests that restored objects share their chunks as the originals did, also in another number of stars."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import pytest
from buckets import Bucket
from checks import MIB, data
from gateway import Gateway, single
from restoring import bodies, contents, flip, leave_newer

pytestmark = pytest.mark.extended

#: The first is stored in several chunks, and the others in one.
BODIES = [data(5 * MIB), data(MIB), data(MIB + 1), data(600_000)]
#: Files of equal sizes and metadata, of which the first two differ only at their ends.
FILES = [data(4 * MIB, 1) + end for end in [b"a", b"b", b"a"]] + [data(MIB, 1)] * 3
PASSPHRASE = "the passphrase of the tests"


class Saved(NamedTuple):
    """A directory with the backups `file` and `repo`, and what clients saw of their store."""

    directory: Path
    contents: dict[str, object]


def stars(count: int) -> str:
    return f"--set=cluster.stars={count}"


def stored_bytes(gateway: Gateway) -> int:
    return gateway.native().capacity()["used_bytes"]


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Saved:
    directory = tmp_path_factory.mktemp("saved")
    with single(directory, stars(2)) as gateway, pytest.MonkeyPatch.context() as patch:
        bucket = Bucket.create(gateway.client(), "docs")
        bucket.put("k0", BODIES[0])
        bucket.set_versioning()
        for number, body in enumerate(BODIES):
            # As after a rollback, an old version has the bytes of the current one.
            for version in [b"small", body] if number == 0 else [body, b"small", body]:
                bucket.put(f"k{number}", version)
        gateway.star("backup", "file")
        patch.setenv("STAR_REPO_PASSPHRASE", PASSPHRASE)
        gateway.star("repo", "init", "--repo", "repo")
        gateway.star("backup", "--repo", "repo")
        return Saved(directory, contents(gateway.client()))


@pytest.mark.parametrize(("source", "count"), [("file", 2), ("file", 7), ("repo", 2), ("repo", 5)])
def test_versions_and_their_copies_share_chunks(
    saved: Saved, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, count: int
) -> None:
    monkeypatch.setenv("STAR_REPO_PASSPHRASE", PASSPHRASE)
    restore = ["restore", *(["--repo"] if source == "repo" else []), str(saved.directory / source)]
    with single(tmp_path, stars(count), "--bucket", "first") as gateway:
        gateway.client().delete_bucket(Bucket="first")
        empty = stored_bytes(gateway)
        gateway.star(*restore)
        assert gateway.star(*restore).startswith("0 objects restored")
        assert 0.9 < (stored_bytes(gateway) - empty) / sum(map(len, BODIES)) < 1.1
        assert contents(gateway.client()) == saved.contents

        bucket = Bucket(gateway.client(), "docs")
        for version in bucket.versions(Prefix="k0")[:2]:
            bucket.delete("k0", VersionId=version)
        assert bucket.read("k0") == BODIES[0]


def test_only_equal_objects_share_chunks(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        native = gateway.native()
        for number, body in enumerate(FILES):
            native.set(f"files/{number}", body, metadata={"kind": "weights"})
        gateway.star("backup", "file")
    with single(tmp_path, stars(1)) as gateway:
        empty = stored_bytes(gateway)
        gateway.star("restore", "file")
        assert 0.9 < (stored_bytes(gateway) - empty) / sum(map(len, set(FILES))) < 1.1
        native = gateway.native()
        assert [native[f"files/{number}"] == body for number, body in enumerate(FILES)] == [True] * len(FILES)


def test_a_damaged_chunk_is_repaired_for_all_that_share_it(tmp_path: Path) -> None:
    wanted = {"large": b"<large>" + BODIES[0], "small": b"<small>" + BODIES[1]}
    with single(tmp_path, stars(2)) as gateway:
        bucket = Bucket.create(gateway.client(), "docs").set_versioning()
        for key in [*wanted] * 2:
            bucket.put(key, wanted[key])
        gateway.star("backup", "file")
    with single(tmp_path, "--data", "data", stars(7)) as gateway:
        gateway.star("restore", "file")
    for body in wanted.values():
        assert [path for path in tmp_path.glob("data/journal/*/*/values-*") if flip(path, body[:32])]
    with single(tmp_path, "--data", "data", stars(7)) as gateway:
        summary = gateway.star("restore", "file", "--damaged", "--overwrite")
        assert summary.startswith("2 objects and 4 versions restored")
        bucket = Bucket(gateway.client(), "docs")
        for key, body in wanted.items():
            assert [bucket.read(key), *bodies(bucket, key)] == [body] * 3


def test_a_displaced_null_version_is_found_in_other_stars(tmp_path: Path) -> None:
    keys = "abcdef"
    with single(tmp_path, stars(2)) as gateway:
        bucket = Bucket.create(gateway.client(), "docs").set_versioning("Suspended")
        for key in keys:
            bucket.put(key, b"first")
        gateway.star("backup", "file")
        for key in keys:
            bucket.put(key, b"second")
        leave_newer(gateway)
        gateway.star("backup", "merged")
    with single(tmp_path, stars(7)) as gateway:
        gateway.star("restore", "merged")
        assert leave_newer(gateway).startswith("0 objects restored")
        bucket = Bucket(gateway.client(), "docs")
        assert [bodies(bucket, key) for key in keys] == [[b"second", b"first"]] * len(keys)
