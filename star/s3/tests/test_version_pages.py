"""Tests that a listing of versions continues at its place, although the version that marks the place is gone."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from buckets import Bucket
from checks import refused


def put_versions(bucket: Bucket, count: int, key: str = "k") -> list[str]:
    """Returns the ids of the new versions, newest first."""
    return [bucket.put(key, b"%d" % number).get("VersionId", "null") for number in range(count)][::-1]


def ids(page: list[dict[str, str]]) -> list[str]:
    return [entry["VersionId"] for entry in page]


@pytest.mark.parametrize("size", [1, 5])
def test_pruning_keeps_the_newest_versions(versioned: Bucket, size: int) -> None:
    written = {key: put_versions(versioned, 8, key) for key in ("a", "a/b")}
    listed: dict[str, list[str]] = {key: [] for key in written}
    for page in versioned.version_pages(size):
        for entry in page:
            listed[entry["Key"]].append(entry["VersionId"])
            if len(listed[entry["Key"]]) > 3:
                versioned.delete(entry["Key"], VersionId=entry["VersionId"])
    assert listed == written
    assert versioned.versions() == written["a"][:3] + written["a/b"][:3]


def list_up_to_null(bucket: Bucket) -> tuple[Iterator[list[dict[str, str]]], list[str]]:
    """Lists a page that ends at a null version. Returns the remaining pages, and the ids that they must have."""
    older = put_versions(bucket, 2)
    bucket.set_versioning("Suspended").put("k")
    newer = put_versions(bucket.set_versioning(), 1)
    pages = bucket.version_pages(2)
    assert ids(next(pages)) == [*newer, "null"]
    return pages, older


def test_a_page_ends_at_a_null_version_that_is_deleted(versioned: Bucket) -> None:
    pages, older = list_up_to_null(versioned)
    versioned.delete("k", VersionId="null")
    assert [ids(page) for page in pages] == [older]


def test_a_page_ends_at_a_null_version_that_is_replaced(versioned: Bucket) -> None:
    pages, older = list_up_to_null(versioned)
    versioned.set_versioning("Suspended").put("k")
    assert [ids(page) for page in pages] == [older]


def test_a_page_ends_at_a_delete_marker(versioned: Bucket) -> None:
    older, marker, newer = put_versions(versioned, 2), versioned.delete("k")["VersionId"], put_versions(versioned, 1)
    pages = versioned.version_pages(2)
    assert ids(next(pages)) == [*newer, marker]
    versioned.delete("k", VersionId=marker)
    assert [ids(page) for page in pages] == [older]


def test_a_key_is_emptied_and_written_again_between_pages(versioned: Bucket) -> None:
    first, last = put_versions(versioned, 3, "a"), put_versions(versioned, 1, "b")
    pages = versioned.version_pages(2)
    next(pages)
    for version in first:
        versioned.delete("a", VersionId=version)
    put_versions(versioned, 3, "a")
    assert [ids(page) for page in pages] == [last]


def test_the_id_of_a_version_is_a_marker(versioned: Bucket) -> None:
    written = put_versions(versioned, 3)
    assert versioned.versions(KeyMarker="k", VersionIdMarker=written[0]) == written[1:]


def test_a_marker_without_a_place_is_refused(versioned: Bucket) -> None:
    put_versions(versioned, 2)
    with refused(400, "InvalidArgument"):
        versioned.list_object_versions(KeyMarker="k", VersionIdMarker="of-another-store")
