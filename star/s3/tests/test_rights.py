"""Tests of keys with rights by prefix."""

from __future__ import annotations

import re
import subprocess
from functools import partial
from pathlib import Path

import pytest
from applying import apply, listed_keys
from buckets import Bucket, Upload, tag_set
from checks import outcome, refused
from forms import form, signed_fields
from gateway import Gateway, single, unique_name
from policies import set_policy, statement
from raw_http import fetch, send
from signer import Signer
from times import TIMEOUT, wait_until

pytestmark = pytest.mark.extended

KEYS = ["hidden/k", "read/k", "secret", "write/k"]


@pytest.fixture
def shop(gateway: Gateway, bucket: Bucket) -> Bucket:
    """`bucket` with `KEYS`, through a key that may read `read/` and write `write/`."""
    for name in KEYS:
        bucket.put(name)
    key = gateway.add_key("--read", f"{bucket.name}/read/", "--write", f"{bucket.name}/write/")
    return Bucket(gateway.client(key), bucket.name)


def test_reads(shop: Bucket) -> None:
    attributes = partial(shop.get_object_attributes, ObjectAttributes=["ETag"])
    for read in (shop.get_object, shop.head_object, shop.get_object_tagging, attributes):
        read(Key="read/k")
        read(Key="write/k")
        for key in ("secret", "absent", "read"):
            with refused(403):
                read(Key=key)
    with refused(404, "NoSuchKey"):
        shop.read("read/../secret")


def test_writes(shop: Bucket, bucket: Bucket) -> None:
    tag = partial(shop.put_object_tagging, Tagging=tag_set(a="1"))
    for write in (shop.put_object, tag, shop.delete_object_tagging, shop.create_multipart_upload, shop.delete_object):
        write(Key="write/new")
        for key in ("read/k", "secret", "absent"):
            with refused(403, "AccessDenied"):
                write(Key=key)
    assert bucket.keys() == KEYS and bucket.read("read/k") == b"data"


def test_a_copy_needs_rights_on_source_and_target(shop: Bucket, bucket: Bucket, versioned: Bucket) -> None:
    versioned.put("read/k")
    upload = Upload(shop, "write/new")
    for source in (shop.source("secret"), shop.source("secret", VersionId="null"), versioned.source("read/k")):
        with refused(403, "AccessDenied"):
            shop.copy_object(Key="write/new", CopySource=source)
        with refused(403, "AccessDenied"):
            shop.upload_part_copy(PartNumber=1, CopySource=source, **upload.names)
    with refused(403, "AccessDenied"):
        shop.copy_object(Key="read/new", CopySource=shop.source("read/k"))
    assert bucket.keys() == KEYS
    shop.copy_object(Key="write/new", CopySource=shop.source("read/k"))


def test_delete_objects_checks_each_key(shop: Bucket, bucket: Bucket) -> None:
    answer = shop.delete_objects(Delete={"Objects": [{"Key": key} for key in KEYS]})
    assert [entry["Key"] for entry in answer["Deleted"]] == ["write/k"]
    assert {entry["Key"]: entry["Code"] for entry in answer["Errors"]} == dict.fromkeys(KEYS[:3], "AccessDenied")
    assert bucket.keys() == KEYS[:3]


def test_an_upload_id_gives_no_rights(shop: Bucket, bucket: Bucket) -> None:
    upload = Upload(bucket, "secret")
    part = upload.part(1)
    complete = partial(shop.complete_multipart_upload, MultipartUpload={"Parts": [part]})
    for call in (shop.list_parts, partial(shop.upload_part, PartNumber=1), complete, shop.abort_multipart_upload):
        with refused(403, "AccessDenied"):
            call(**upload.names)
        with refused(404, "NoSuchUpload"):
            call(**{**upload.names, "Key": "write/new"})
    upload.complete(part)


def test_forms_and_urls_have_the_rights_of_their_key(gateway: Gateway, shop: Bucket, bucket: Bucket) -> None:
    assert send(gateway, form(gateway, shop, signed_fields(shop, "read/new"))).error == (403, "AccessDenied")
    assert send(gateway, form(gateway, shop, signed_fields(shop, "write/new"))).status == 204
    assert bucket.keys() == [*KEYS, "write/new"]
    url = shop.s3.generate_presigned_url("get_object", {"Bucket": shop.name, "Key": "secret"})
    assert fetch(gateway, url).error == (403, "AccessDenied")


def test_lists_show_only_what_may_be_read(shop: Bucket, bucket: Bucket, versioned: Bucket) -> None:
    for key in KEYS:
        Upload(bucket, key)
    for method, element in [
        ("list_objects", "Contents"),
        ("list_objects_v2", "Contents"),
        ("list_object_versions", "Versions"),
        ("list_multipart_uploads", "Uploads"),
    ]:
        for size in (1, 1000):
            paging = {"PaginationConfig": {"PageSize": size}}
            assert shop.listed(method, element, "Key", **paging) == ["read/k", "write/k"], method
            assert shop.listed(method, "CommonPrefixes", "Prefix", Delimiter="/", **paging) == ["read/", "write/"]
            # Markers must not name other keys either.
            assert not re.search("hidden|secret", str(shop.pages(method, **paging)))
        with refused(403, "AccessDenied"):
            Bucket(shop.s3, versioned.name).pages(method)
    assert [entry["Name"] for entry in shop.s3.list_buckets()["Buckets"]] == [shop.name]
    shop.head_bucket()


def test_bucket_settings_need_write_on_the_whole_bucket(gateway: Gateway, shop: Bucket) -> None:
    name = unique_name()
    owner = Bucket.create(gateway.client(gateway.add_key("--write", f"{name}/")), name)
    reader = Bucket(gateway.client(gateway.add_key("--read", "")), name)
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}
    changes: dict[str, dict[str, object]] = {
        "put_bucket_versioning": {"VersioningConfiguration": {"Status": "Enabled"}},
        "put_bucket_tagging": {"Tagging": tag_set(a="1")},
        "put_bucket_cors": {"CORSConfiguration": {"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}]}},
        "put_bucket_lifecycle_configuration": {"LifecycleConfiguration": {"Rules": [rule]}},
        "delete_bucket_tagging": {},
        "delete_bucket_cors": {},
        "delete_bucket_lifecycle": {},
        "delete_bucket": {},
    }
    for method, arguments in changes.items():
        for other in (shop, reader):
            with refused(403, "AccessDenied"):
                getattr(other, method)(**arguments)
        getattr(owner, method)(**arguments)
    with refused(403, "AccessDenied"):
        Bucket.create(owner.s3, name + "2")


def test_a_revoked_key_stops_working_at_every_gateway(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k")
    with gateway.another() as second:
        key = gateway.add_key("--read", "", name="revoked")
        reads = [partial(Bucket(one.client(key), bucket.name).read, "k") for one in (gateway, second)]
        assert [outcome(read) for read in reads] == ["OK", "OK"]
        gateway.star("keys", "revoke", "revoked")
        wait_until(lambda: all(outcome(read) == "InvalidAccessKeyId" for read in reads))
    assert fetch(gateway, Signer(gateway, key).url("GET", f"/{bucket.name}/k")).status == 403


def test_a_new_key_works_at_once(gateway: Gateway) -> None:
    for _ in range(5):
        key = gateway.add_key("--read", "")
        assert send(gateway, Signer(gateway, key).request("GET", "/")).error == (200, "")


def refusal(gateway: Gateway, *words: str) -> str:
    command = gateway.star_command(*words)
    done = subprocess.run(command, cwd=gateway.directory, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 2, done
    return done.stderr


def test_the_name_of_a_bucket_does_not_cover_its_neighbour(gateway: Gateway, bucket: Bucket) -> None:
    neighbour = Bucket.create(bucket.s3, f"{bucket.name}-private")
    for one in (bucket, neighbour):
        one.put("k")
    for right, expected in [(bucket.name, "AccessDenied"), (f"{bucket.name}*", "OK")]:
        name = unique_name()
        client = gateway.client(gateway.add_key("--write", right, name=name))
        reads = [outcome(partial(Bucket(client, one.name).read, "k")) for one in (bucket, neighbour)]
        assert reads == ["OK", expected]
        assert (f"the key {name} has rights on every bucket" in gateway.star("status")) == (expected == "OK")

    assert f'write "{bucket.name}/"' in refusal(gateway, "delete", "--prefix", bucket.name)
    assert bucket.keys() == neighbour.keys() == ["k"]
    gateway.star("delete", "--prefix", bucket.name, "--all")
    assert bucket.keys() == neighbour.keys() == []


def test_a_right_that_spans_buckets_passes_the_check(tmp_path: Path) -> None:
    with single(tmp_path, "--data", "data") as gateway:
        gateway.add_key("--write", "team*", name="team")
        assert "the key team has rights on every bucket" in gateway.star("status", "--check", "--wait", "1m")


@pytest.mark.parametrize("text", ["photos/*", "photos/ ", " photos/", "/photos/", "s3://photos/", "photos/*.jpg"])
def test_a_right_that_would_match_nothing_is_refused(gateway: Gateway, text: str) -> None:
    assert 'Write "photos/"' in refusal(gateway, "keys", "add", unique_name(), "--read", text)


def test_a_site_file_neither_widens_nor_narrows_a_stored_prefix(gateway: Gateway) -> None:
    old, new = unique_name(), unique_name()
    gateway.add_key("--write", "photos*", name=old)
    apply(gateway, f"[keys.{old}]\nwrite = ['photos']", "--check")
    for flags in ([], ["--check"]):
        apply(gateway, f"[keys.{new}]\nwrite = ['photos']\nmanage = ['www']", *flags)
    keys = listed_keys(gateway)
    assert [keys[old]["write"], keys[new]["write"], keys[new]["manage"]] == [["photos"], ["photos/"], ["www/"]]
    apply(gateway, f"[keys.{old}]\nwrite = ['photos/']")
    assert listed_keys(gateway)[old]["write"] == ["photos/"]


def test_a_writer_lifts_nothing_that_a_manager_has_set(gateway: Gateway, versioned: Bucket) -> None:
    name = versioned.name
    writer, manager = (Bucket(gateway.client(gateway.add_key(right, name)), name) for right in ("--write", "--manage"))
    set_policy(manager, statement("Deny", "DeleteObject", f"{name}/*"))
    suspend = partial(writer.put_bucket_versioning, VersioningConfiguration={"Status": "Suspended"})
    for attempt in (suspend, writer.delete_bucket_policy, writer.delete_bucket):
        assert outcome(attempt) == "AccessDenied"
    manager.put_bucket_versioning(VersioningConfiguration={"Status": "Suspended"})
    manager.delete_bucket()
    assert "whole buckets" in refusal(gateway, "keys", "add", unique_name(), "--manage", f"{name}/folder/")
