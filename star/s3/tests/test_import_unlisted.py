"""Tests what an import does with keys that the source does not list. The source is the shared gateway."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from buckets import Bucket
from faulty_proxy import Exchange, proxy_to
from gateway import S3, Gateway, single
from importing import finish, start_import


@pytest.fixture(scope="module")
def target() -> Iterator[Gateway]:
    with tempfile.TemporaryDirectory() as directory, single(Path(directory), "--data", "data") as started:
        yield started


def test_only_a_plain_get_confirms_a_deletion(gateway: Gateway, target: Gateway, bucket: Bucket) -> None:
    def hide(exchange: Exchange) -> None:
        if "list-type" in exchange.target:
            exchange.replace(200, b"<ListBucketResult/>")
        elif exchange.method == "HEAD":
            exchange.replace(404, b"")
        elif "range" in exchange.request:
            exchange.replace(404, b"<Error><Code>NoSuchKey</Code></Error>")

    for key in ("served", "deleted"):
        bucket.put(key)
    with proxy_to(gateway) as proxy:
        assert finish(start_import(target, proxy.endpoint, bucket.name)).code == 0
        bucket.delete("deleted")
        proxy.change = hide
        done = finish(start_import(target, proxy.endpoint, bucket.name, "--delete"))
    assert (done.code, Bucket(target.client(), bucket.name).keys()) == (0, ["served"]), done


def test_deleted_versions_can_be_kept(gateway: Gateway, target: Gateway, versioned: Bucket) -> None:
    words, skip = [gateway.endpoint, versioned.name], f"{versioned.name}:deleted-versions"
    version = versioned.put("a")["VersionId"]
    assert finish(start_import(target, *words)).code == 0
    versioned.delete("a", VersionId=version)
    assert f"--skip {skip}" in finish(start_import(target, *words)).problems[0]["message"]
    assert finish(start_import(target, *words, "--delete", "--skip", skip)).code == 0
    assert Bucket(target.client(), versioned.name).read("a") == b"data"


def test_a_list_of_keys_may_have_other_buckets(gateway: Gateway, target: Gateway, s3: S3, tmp_path: Path) -> None:
    first, second, keys = Bucket.create(s3), Bucket.create(s3), tmp_path / "keys.txt"
    for key in "ab":
        first.put(key)
    keys.write_text(f"{first.name}/a\n{first.name}/b\nother/c\n")
    done = finish(start_import(target, gateway.endpoint, first.name, second.name, "--keys", str(keys)))
    assert done.code == 0 and "other: the run does not name this bucket" in done.errors
    (problem,) = finish(start_import(target, gateway.endpoint, first.name, "--keys", str(keys))).problems
    assert "BUCKET/KEY" in problem["message"]
