"""Tests of `star s3 import`. The source is the shared gateway, behind a proxy that checks that it is only read."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import tempfile
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from botocore import UNSIGNED
from buckets import Bucket, tag_set
from checks import MIB, data, from_now, refused
from faulty_proxy import Exchange, Proxy, proxy_to
from gateway import ADMIN, S3, Gateway, Key, run, single
from importing import LightClient, Run, differences, finish, start_import
from times import TIMEOUT

pytestmark = pytest.mark.extended

ODD_KEYS = ["a b+c%2F", "ü/日本?#&=", "../up", "two//slashes", "folder/", "/leading", "line\nbreak"]
IMPORTED = "\U0010ffffs7Jd2QpWx9UeA4nVk5ChTw#imported/"


@dataclass
class Importer:
    target: Gateway
    client: S3
    proxy: Proxy

    def __call__(self, bucket: Bucket, *flags: str, **variables: str) -> Run:
        return finish(start_import(self.target, self.proxy.endpoint, bucket.name, *flags, key=ADMIN, **variables))

    def copy_of(self, bucket: Bucket) -> Bucket:
        return Bucket(self.client, bucket.name)

    def exactly(self, bucket: Bucket, *flags: str) -> dict[str, int]:
        """Imports a bucket, checks that no difference remains, and returns the summary."""
        done = self(bucket, *flags)
        assert (done.code, done.problems) == (0, []), done.errors
        assert differences(bucket, self.copy_of(bucket)) == []
        return done.summary


@pytest.fixture(scope="module")
def target() -> Iterator[Gateway]:
    with tempfile.TemporaryDirectory() as directory, single(Path(directory), "--data", "data") as started:
        yield started


@pytest.fixture
def importer(gateway: Gateway, target: Gateway) -> Iterator[Importer]:
    with proxy_to(gateway) as proxy:
        yield Importer(target, target.client(), proxy)


def policy(bucket: Bucket, effect: str, principal: str, prefix: str) -> dict[str, object]:
    resource = f"arn:aws:s3:::{bucket.name}/{prefix}*"
    return {"Effect": effect, "Principal": {"AWS": principal}, "Action": "s3:GetObject", "Resource": resource}


def set_lifecycle(bucket: Bucket, days: int = 30) -> None:
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": days}}
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})


def test_versions_locks_and_settings_are_copied(importer: Importer, s3: S3) -> None:
    bucket = Bucket.create(s3, ObjectLockEnabledForBucket=True)
    bucket.put_bucket_ownership_controls(OwnershipControls={"Rules": [{"ObjectOwnership": "ObjectWriter"}]})
    for key in ODD_KEYS:
        bucket.put(key, key.encode())
    headers = {"CacheControl": "no-cache", "ContentType": "text/x", "ContentLanguage": "de", "Metadata": {"a": "b"}}
    first = bucket.put("k", b"", Tagging="x=1", **headers)["VersionId"]
    bucket.delete("k")
    bucket.put("k", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=from_now(days=1), ACL="public-read")
    bucket.put_parts("parts", data(5 * MIB + 1), data(5 * MIB), b"end")
    default = {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}
    bucket.put_object_lock_configuration(ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": default})
    bucket.put_bucket_tagging(Tagging=tag_set(team="a"))
    bucket.put_bucket_cors(CORSConfiguration={"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}]})
    statements = [policy(bucket, "Allow", "*", "public/"), policy(bucket, "Deny", "*", "secret/")]
    bucket.put_bucket_policy(Policy=json.dumps({"Statement": statements}))
    bucket.put_public_access_block(PublicAccessBlockConfiguration={"BlockPublicPolicy": True})
    set_lifecycle(bucket)
    copy = importer.copy_of(bucket)

    assert importer(bucket, "--dry-run").summary["copied"] == 11
    with refused(404):
        copy.head_bucket()
    assert importer.exactly(bucket)["verified_by_etag"] == 10
    assert copy.head("parts", PartNumber=1)["ContentLength"] == 5 * MIB + 1
    assert len(copy.get_object_acl(Key="k")["Grants"]) == 2

    bucket.put_object_tagging(Key="k", VersionId=first, Tagging=tag_set(y="2"))
    bucket.put_object_legal_hold(Key="parts", LegalHold={"Status": "ON"})
    bucket.put("k", b"new")
    set_lifecycle(bucket, days=7)
    again = importer.exactly(bucket)
    assert importer(bucket, "--skip", "acl").summary["updated"] == 0
    assert [again[name] for name in ("copied", "received_bytes", "updated", "settings")] == [1, 3, 2, 1]


@pytest.mark.soak
def test_a_quota_is_copied_and_counts_the_import(importer: Importer, bucket: Bucket) -> None:
    """Setting and measuring a quota take seconds each."""
    importer.proxy.gateway.star("s3", "quota", bucket.name, "--objects", "100")
    for count in (1, 2):
        bucket.put(f"k{count}")
        importer.exactly(bucket)
        quota = json.loads(importer.target.star("--json", "s3", "quota", bucket.name))
        assert (quota["quota"]["objects"], quota["usage"]["objects"]) == (100, count)


def test_null_versions_follow_the_source(importer: Importer, bucket: Bucket) -> None:
    for key in ("overwritten", "old", "kept", "deleted", "removed"):
        bucket.put(key)
    importer.exactly(bucket)
    bucket.put("overwritten", b"other")
    assert importer.exactly(bucket)["copied"] == 1
    bucket.set_versioning()
    bucket.put("old", b"newer")
    bucket.put("overwritten", b"versioned")
    bucket.delete("removed", VersionId="null")
    bucket.put("removed", b"again")
    assert importer.exactly(bucket, "--delete")["copied"] == 3
    bucket.set_versioning("Suspended")
    bucket.put("overwritten", b"null again")
    bucket.delete("deleted")
    assert importer(bucket).listed() == [("deleted-at-source", "deleted")]
    assert importer.copy_of(bucket).read("deleted") == b"data"
    importer.exactly(bucket, "--delete")


def test_deletes_need_the_flag_and_spare_what_clients_wrote(importer: Importer, any_bucket: Bucket) -> None:
    bucket = any_bucket
    copy = importer.copy_of(any_bucket)
    ids = {key: bucket.put(key).get("VersionId", "null") for key in ("gone", "tagged", "stays")}
    bucket.put_bucket_tagging(Tagging=tag_set(a="b"))
    importer.exactly(bucket)
    copy.copy_object(Key="own", CopySource=copy.source("gone"))
    copy.put_object_tagging(Key="tagged", Tagging=tag_set(by="client"))
    bucket.put("stays", b"of the source")
    copy.put("stays", b"of a client")
    bucket.delete("gone", VersionId=ids["gone"])
    bucket.delete("tagged", VersionId=ids["tagged"])
    bucket.delete_bucket_tagging()
    overwritten = [("conflict", "stays")] if ids["stays"] == "null" else []

    kept = importer(bucket)
    stale = [("deleted-at-source", name) for name in ("bucket-tags", "gone", "tagged")]
    assert (kept.code, kept.listed()) == (1, overwritten + stale)
    assert importer(bucket, "--delete", "--dry-run").summary["deleted"] == 1
    assert copy.keys() == ["gone", "own", "stays", "tagged"]
    assert importer(bucket, "--delete").listed() == [*overwritten, ("conflict", "tagged")]
    assert copy.keys() == ["own", "stays", "tagged"]
    assert copy.read("stays") == b"of a client"


def test_what_was_deleted_in_star_stays_deleted(importer: Importer, any_bucket: Bucket) -> None:
    bucket = any_bucket
    copy = importer.copy_of(any_bucket)
    ids = {key: bucket.put(key).get("VersionId", "null") for key in ("erased", "rewritten")}
    importer.exactly(bucket)
    for key, version in ids.items():
        copy.delete(key, VersionId=version)
    done = importer(bucket)
    assert (done.code, done.listed(), copy.keys()) == (1, [("deleted-in-star", key) for key in ids], [])

    newer = bucket.put("rewritten", b"newer").get("VersionId", "null")
    assert importer(bucket, "--skip", "deleted-in-star").code == 0
    assert copy.keys() == ["rewritten"]
    copy.delete("rewritten", VersionId=newer)
    records = f"{IMPORTED}{bucket.name}"
    with importer.target.native() as store:
        assert len(list(store.keys(records))) > 1
        copy.delete_bucket()
        assert list(store.keys(records)) == [records]
    assert importer(bucket).listed() == [("deleted-in-star", "")]
    with refused(404):
        copy.head_bucket()
    copy.create_bucket()
    assert importer(bucket).summary["copied"] == 0
    assert finish(start_import(importer.target, importer.proxy.endpoint, "--copy-deleted")).code == 2
    importer.exactly(bucket, "--copy-deleted")
    assert importer.exactly(bucket)["copied"] == 0


@pytest.mark.planted
def test_a_delete_stays_although_the_import_has_left_no_record(importer: Importer, any_bucket: Bucket) -> None:
    """The planted bug leaves what a kill between a version and its record leaves."""
    bucket = any_bucket
    copy = importer.copy_of(bucket)
    ids = {key: bucket.put(key).get("VersionId", "null") for key in ("erased", "kept", "replaced")}
    assert importer(bucket, STAR_PLANTED_BUG="import-omits-records").summary["copied"] == 3
    copy.delete("erased", VersionId=ids["erased"])
    for version in {copy.put("replaced").get("VersionId", "null"), ids["replaced"]}:
        copy.delete("replaced", VersionId=version)
    assert importer(bucket).listed() == [("deleted-in-star", "erased"), ("deleted-in-star", "replaced")]
    assert copy.keys() == ["kept"]


@pytest.mark.parametrize("cause", ["refused", "unreadable", "conflict"])
def test_objects_wait_for_the_deny_that_protects_them(importer: Importer, bucket: Bucket, cause: str) -> None:
    def answer(exchange: Exchange) -> None:
        if exchange.target.endswith("?policy=") and cause == "unreadable":
            exchange.replace(403, b"<Error><Code>AccessDenied</Code></Error>")
        elif exchange.target.endswith("?policy="):
            exchange.replace(200, json.dumps({"Statement": [deny]}).encode())

    deny = policy(bucket, "Deny", "*", "secret")
    copy = importer.copy_of(bucket)
    if cause == "refused":
        deny["Condition"] = {"StringNotEquals": {"aws:SourceVpc": "vpc-1"}}
    elif cause == "conflict":
        Bucket.create(importer.client, bucket.name).put("of a client")
    bucket.put("secret")
    importer.proxy.change = answer
    done = importer(bucket)
    assert (done.code, [name for _, name in done.listed()]) == (1, ["policy"])
    assert "secret" not in copy.keys() and "no object is copied" in done.errors  # noqa: SIM118
    done = importer(bucket, "--skip", f"{bucket.name}:policy")
    assert (done.code, done.summary["copied"]) == (0, 1)


def test_new_objects_wait_while_an_outdated_policy_would_publish_them(importer: Importer, bucket: Bucket) -> None:
    bucket.put_bucket_policy(Policy=json.dumps({"Statement": [policy(bucket, "Allow", "*", "")]}))
    importer.exactly(bucket)
    bucket.delete_bucket_policy()
    bucket.put("private")
    for flags in ([], ["--skip", "policy"]):
        assert importer(bucket, *flags).code == 1 and importer.copy_of(bucket).keys() == []
    assert importer.exactly(bucket, "--delete")["copied"] == 1


def test_a_bucket_that_the_source_has_deleted_is_listed_and_kept(target: Gateway, tmp_path: Path) -> None:
    with single(tmp_path) as source:
        bucket = Bucket.create(source.client())
        bucket.put("k")
        assert finish(start_import(target, source.endpoint)).code == 0
        bucket.delete("k")
        bucket.delete_bucket()
        done = finish(start_import(target, source.endpoint, "--delete"))
    assert done.code == 1 and len(done.problems) == 1
    assert Bucket(target.client(), bucket.name).keys() == ["k"]


def test_a_newer_lone_marker_does_not_hide_a_clients_write(importer: Importer, bucket: Bucket) -> None:
    bucket.set_versioning("Suspended").delete("k")
    importer.exactly(bucket)
    copy = importer.copy_of(bucket).set_versioning()
    copy.put("k")
    bucket.delete("k")
    assert importer(bucket).summary["copied"] == 0 and copy.read("k") == b"data"


def test_an_incomplete_listing_deletes_nothing(importer: Importer, bucket: Bucket) -> None:
    bucket.put("k")
    importer.exactly(bucket)
    importer.proxy.change = lambda it: it.replace(200, b"<ListBucketResult/>") if "list-type" in it.target else None
    summary = importer.exactly(bucket, "--delete")
    assert (summary["unchanged"], summary["deleted"]) == (1, 0)
    assert "does not list" in importer(bucket).errors


def test_refused_and_risky_settings_are_listed(importer: Importer, gateway: Gateway, s3: S3) -> None:
    bucket, used = Bucket.create(s3), Bucket.create(s3)
    stranger = gateway.add_key("--read", "other/")
    bucket.put_bucket_policy(Policy=json.dumps({"Statement": [policy(bucket, "Allow", stranger.id, "")]}))
    bucket.put("k")
    done = importer(bucket)
    assert (done.code, done.listed(), done.summary["copied"]) == (1, [("unsupported", "policy")], 1)
    assert importer(bucket, "--skip", "policy").code == 0
    set_lifecycle(used)
    Bucket.create(importer.client, used.name).put("tmp/of a client")
    assert importer(used).listed() == [("conflict", "lifecycle")]


@pytest.mark.parametrize("markers", [20, pytest.param(1020, marks=pytest.mark.soak)])
def test_equal_times_keep_their_order(importer: Importer, versioned: Bucket, markers: int) -> None:
    def flatten_times(exchange: Exchange) -> None:
        if "versions=" in exchange.target:
            exchange.replace(200, re.sub(rb"(<LastModified>)[^<]*", rb"\g<1>2020-01-01T00:00:00Z", exchange.body))

    importer.proxy.change = flatten_times
    copy = importer.copy_of(versioned)
    oldest = versioned.put("k")["VersionId"]
    for count in (1, markers):
        for _ in range(count // 20):
            versioned.delete_objects(Delete={"Objects": [{"Key": "k"}] * 20})
        versioned.put("k", b"x" * count)
        assert importer(versioned).code == 0
    versioned.delete("k", VersionId=oldest)
    assert importer(versioned, "--delete").summary["deleted"] == 1
    assert len(copy.markers()) == markers
    assert (copy.versions(), copy.markers(), copy.read("k")) == (
        versioned.versions(),
        versioned.markers(),
        b"x" * markers,
    )


def test_a_listing_with_markers_last_is_ordered(importer: Importer, versioned: Bucket) -> None:
    def move_markers(exchange: Exchange) -> None:
        if "versions=" in exchange.target:
            marker, end = re.compile(rb"<DeleteMarker>.*?</DeleteMarker>"), b"</ListVersionsResult>"
            markers = b"".join(marker.findall(exchange.body))
            exchange.replace(200, marker.sub(b"", exchange.body).replace(end, markers + end))

    versioned.put("k")
    versioned.delete("k")
    importer.proxy.change = move_markers
    assert importer.exactly(versioned)["copied"] == 2


def edit_listing(exchange: Exchange, pattern: bytes, replacement: bytes) -> None:
    if "versions=" in exchange.target or "list-type" in exchange.target:
        exchange.replace(200, re.sub(pattern, replacement, exchange.body))


@pytest.mark.parametrize("status", ["Enabled", "Suspended"])
def test_a_null_version_that_is_listed_last_and_latest(importer: Importer, bucket: Bucket, status: str) -> None:
    """SeaweedFS lists it so, whether it is current or not. Here it also begins a page."""

    def like_seaweedfs(exchange: Exchange) -> None:
        if "versions=" in exchange.target:
            rows = re.findall(rb"<Version>.*?</Version>", exchange.body)
            if "key-marker" in exchange.target:
                page = listed.pop().replace(b"<IsLatest>false", b"<IsLatest>true")
            else:
                listed.extend(row for row in rows if b">null<" in row)
                page = b"".join(row for row in rows if b">null<" not in row)
                page += b"<IsTruncated>true</IsTruncated><NextKeyMarker>k</NextKeyMarker>"
            exchange.replace(200, b"<ListVersionsResult>" + page + b"</ListVersionsResult>")

    listed: list[bytes] = []
    bucket.put("k", b"before versioning")
    bucket.set_versioning().put("k", b"first")
    bucket.set_versioning(status).put("k", b"second")
    importer.proxy.change = like_seaweedfs
    importer.exactly(bucket, "--delete")
    bucket.set_versioning().put("k", b"third")
    assert importer.exactly(bucket, "--delete")["copied"] == 1


@pytest.mark.planted
def test_the_sum_finds_a_planted_bug(importer: Importer, bucket: Bucket) -> None:
    bucket.put("k")
    done = importer(bucket, STAR_PLANTED_BUG="import-drops-a-version")
    assert (done.code, done.listed(), done.summary["copied"]) == (1, [("failed", "")], 0)


def test_a_listed_object_that_is_not_served_is_reported(importer: Importer, any_bucket: Bucket) -> None:
    def lose(exchange: Exchange) -> None:
        edit_listing(exchange, b"<Key>misspelled<", b"<Key>other<")
        if exchange.downloads("lost"):
            exchange.replace(404, b"<Error><Code>NoSuchKey</Code></Error>")

    for key in ("kept", "lost", "misspelled"):
        any_bucket.put(key)
    importer.proxy.change = lose
    done = importer(any_bucket)
    assert (done.code, done.listed()) == (1, [("failed", "lost"), ("failed", "other")])
    assert [done.summary[name] for name in ("listed", "copied", "reported", "vanished")] == [3, 1, 2, 0]


def test_hidden_keys_are_imported_from_a_list(importer: Importer, any_bucket: Bucket, tmp_path: Path) -> None:
    bucket, copy, keys = any_bucket, importer.copy_of(any_bucket), tmp_path / "keys.txt"
    bucket.put("a")
    is_versioned = "VersionId" in bucket.put("a/b ü")
    hidden = rb"<(Version|Contents)><Key>a(/|%2F).*?</\1>"
    importer.proxy.change = lambda exchange: edit_listing(exchange, hidden, b"")
    keys.write_bytes("\ufeffa\r\na/b ü\r\ntypo\r\n".encode())
    done = importer(bucket, "--keys", str(keys))
    assert done.listed() == [("failed", "typo"), *[("unsupported", "a/b ü")] * is_versioned]
    assert (done.summary["listed"], done.summary["copied"], copy.read("a/b ü")) == (2, 2, b"data")
    bucket.put("a/b ü", b"new")
    assert importer(bucket, "--delete").listed() == [("unsupported", "a/b ü")] * is_versioned
    assert copy.read("a/b ü") == b"new"
    bucket.put_object_tagging(Key="a/b ü", Tagging=tag_set(a="1"))
    done = importer(bucket, "--skip", f"{bucket.name}:unlisted-versions")
    assert (done.code, done.summary["updated"]) == (0, 1)


def test_the_empty_settings_of_other_servers_are_no_difference(importer: Importer, bucket: Bucket) -> None:
    grant = f"<Grant><Grantee><ID>{ADMIN.id}</ID></Grantee><Permission>FULL_CONTROL</Permission></Grant>"
    answers = {
        "cors=": (404, ""),
        "lifecycle=": (404, ""),
        "acl=": (200, f"<AccessControlPolicy><AccessControlList>{grant}</AccessControlList></AccessControlPolicy>"),
        "ownershipControls=": (200, "<OwnershipControls><Rule><ObjectOwnership/></Rule></OwnershipControls>"),
    }

    def answer(exchange: Exchange) -> None:
        if found := answers.get(exchange.target.partition("?")[2]):
            exchange.replace(found[0], found[1].encode())

    bucket.put("k")
    importer.proxy.change = answer
    importer.exactly(bucket)
    denied = (403, "<Error><Code>AccessDenied</Code></Error>")
    answers.update({"policy=": (404, ""), "lifecycle=": (404, "<html>a proxy</html>"), "replication=": denied})
    assert importer(bucket).listed() == [("failed", name) for name in ("lifecycle", "policy", "replication")]


def test_a_policy_of_minio_gives_the_same_access(importer: Importer, bucket: Bucket) -> None:
    def like_minio(exchange: Exchange) -> None:
        if exchange.target.endswith("?policy="):
            exchange.replace(200, json.dumps({"Statement": statements}).encode())
        exchange.headers["server"] = "MinIO"

    target = importer.target
    owner, stranger = target.add_key("--write", f"{bucket.name}/"), target.add_key("--read", "other/")
    statements = [policy(bucket, "Allow", "*", ""), policy(bucket, "Deny", "*", "secret")]
    bucket.put("open")
    bucket.put("secret")
    importer.proxy.change = like_minio
    assert importer(bucket).code == 0
    statements += [policy(bucket, "Allow", stranger.id, ""), policy(bucket, "Deny", owner.id, "")]
    done = importer(bucket)
    assert (done.code, done.listed()) == (1, [("unsupported", "policy")])
    assert stranger.id in done.problems[0]["message"]
    anonymous = Bucket(target.client(signature_version=UNSIGNED), bucket.name)
    assert anonymous.read("open") == Bucket(target.client(owner), bucket.name).read("secret") == b"data"
    for caller in (anonymous, Bucket(target.client(stranger), bucket.name)):
        with refused(403):
            caller.read("secret")
    assert importer(bucket, "--skip", f"{bucket.name}:policy").code == 0


def test_an_accepted_difference_leaves_no_other_bucket_open(importer: Importer, gateway: Gateway, s3: S3) -> None:
    def set_policy(bucket: Bucket, principal: str, prefix: str = "") -> None:
        bucket.put_bucket_policy(Policy=json.dumps({"Statement": [policy(bucket, "Allow", principal, prefix)]}))

    def listed(*flags: str) -> list[tuple[str, str]]:
        done = importer(odd, closed.name, "--delete", *flags)
        assert done.code == bool(done.problems)
        return [(problem["kind"], problem["bucket"]) for problem in done.problems]

    odd, closed = Bucket.create(s3), Bucket.create(s3)
    set_policy(odd, gateway.add_key("--read", "other/").id)
    set_policy(closed, "*")
    assert listed() == [("unsupported", odd.name)]
    set_policy(importer.copy_of(odd), "*", "equivalent/")
    closed.delete_bucket_policy()
    assert listed("--skip", "policy") == [("conflict", closed.name)]
    accept = ("--skip", f"{odd.name}:cors,policy")
    assert listed(*accept) == []
    with refused(404):
        importer.copy_of(closed).get_bucket_policy()
    odd.delete_bucket_policy()
    set_policy(importer.copy_of(closed), "*")
    assert listed(*accept) == [("conflict", odd.name), ("conflict", closed.name)]


def test_an_object_that_became_private_does_not_stay_public(importer: Importer, bucket: Bucket) -> None:
    bucket.put_bucket_ownership_controls(OwnershipControls={"Rules": [{"ObjectOwnership": "ObjectWriter"}]})
    bucket.put("k", ACL="public-read")
    importer.exactly(bucket)
    bucket.put_object_acl(Key="k", ACL="private")
    assert importer(bucket, "--skip", "acl").listed() == [("conflict", "k")]
    assert importer(bucket, "--quick").summary["updated"] == 1


@pytest.mark.usefixtures("unguarded")
def test_wrong_bytes_are_never_stored(importer: Importer, versioned: Bucket) -> None:
    def corrupt(exchange: Exchange) -> None:
        if any(map(exchange.downloads, ("single", "parts", "native"))):
            # Each download is wrong in another place.
            place = len(importer.proxy.exchanges) % len(exchange.body)
            body = bytearray(exchange.body)
            body[place] ^= 1
            exchange.body = bytes(body)

    versioned.put("single", data(1000))
    versioned.put_parts("parts", data(5 * MIB), b"end")
    with importer.proxy.gateway.native() as store:
        store[f"{versioned.name}/native"] = data(1000)
    set_lifecycle(versioned)
    importer.proxy.change = corrupt
    done = importer(versioned, "--parallel", "1")
    assert (done.code, done.listed()) == (1, [("failed", name) for name in ("lifecycle", "native", "parts", "single")])
    assert importer.copy_of(versioned).versions() == []
    importer.proxy.change = lambda _: None
    summary = importer.exactly(versioned)
    assert (summary["verified_by_etag"], summary["verified_by_second_read"]) == (2, 1)


@pytest.mark.planted
def test_the_comparison_finds_a_planted_bug(importer: Importer, bucket: Bucket) -> None:
    def corrupt(exchange: Exchange) -> None:
        if exchange.downloads("k"):
            exchange.body = b"dada"

    LightClient(bucket).send("PUT", "k", body=b"data").read()
    importer.proxy.change = corrupt
    assert importer(bucket).listed() == [("failed", "k")]
    assert importer(bucket, STAR_PLANTED_BUG="import-skips-verification").code == 0
    (difference,) = differences(bucket, importer.copy_of(bucket))
    assert "sha256" in difference


def test_cut_downloads_errors_regions_and_changes_are_survived(importer: Importer, bucket: Bucket) -> None:
    def disturb(exchange: Exchange) -> None:
        if bucket.name in exchange.target and "/eu-north-1/" not in exchange.request["authorization"]:
            error = b"<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-north-1</Region></Error>"
            exchange.replace(400, error)
        elif exchange.downloads("cut") and len(exchange.body) > MIB:
            exchange.body = exchange.body[:MIB]
        elif exchange.downloads("busy") and len(importer.proxy.downloads("busy")) < 3:
            exchange.replace(503, b"")
        elif "list-type" in exchange.target and "max-keys" not in exchange.target:
            bucket.put("changes", b"after the listing")
            bucket.delete("vanishes")

    bucket.put("cut", data(3 * MIB))
    for key in ("busy", "changes", "vanishes"):
        bucket.put(key)
    importer.proxy.change = disturb
    assert importer.exactly(bucket)["vanished"] == 1
    ranges = [exchange.request.get("range") for exchange in importer.proxy.downloads("cut")]
    assert ranges == [None, f"bytes={MIB}-", f"bytes={2 * MIB}-"]


def test_an_interrupted_import_resumes(importer: Importer, versioned: Bucket) -> None:
    reached, released = threading.Event(), threading.Event()

    def stall(exchange: Exchange) -> None:
        if exchange.downloads("b"):
            reached.set()
            released.wait(TIMEOUT)

    for key in "abc":
        versioned.put(key)
    importer.proxy.change = stall
    process = start_import(importer.target, importer.proxy.endpoint, versioned.name, "--parallel", "1")
    assert reached.wait(TIMEOUT)
    process.send_signal(signal.SIGINT)
    interrupted = finish(process)
    released.set()
    assert (interrupted.code, interrupted.summary["copied"]) == (130, 1)
    assert importer.exactly(versioned)["copied"] == 2


def test_wrong_input_is_explained_without_secrets(gateway: Gateway, target: Gateway) -> None:
    in_url = finish(start_import(target, f"http://id:hidden@{gateway.host}"))
    assert in_url.code == 2 and "hidden" not in in_url.errors
    wrong = finish(start_import(target, gateway.endpoint, key=Key(ADMIN.id, "hidden")))
    assert wrong.code == 1 and "SignatureDoesNotMatch" in wrong.errors and "hidden" not in wrong.errors
    assert finish(start_import(target, gateway.endpoint, key=Key("", ""))).code == 2
    missing = finish(start_import(target, gateway.endpoint, "missing"))
    assert missing.listed() == [("failed", "")] and missing.code == 1
    assert "no such bucket" in missing.problems[0]["message"]


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed")
def test_https_needs_a_trusted_certificate(target: Gateway, tmp_path: Path) -> None:
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    leaf = "-CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    for rest in ("-keyout ca.key -out ca.crt -subj /CN=ca", f"-keyout tls.key -out tls.crt -subj /CN=test {leaf}"):
        run(f"{new} {rest}".split(), tmp_path, dict(os.environ))
    (tmp_path / "source.key").write_text(f"{ADMIN.id}:{ADMIN.secret}")
    with single(tmp_path, "--tls-cert", "tls.crt", "--tls-key", "tls.key", "--bucket", "secure") as source:
        Bucket(source.client(verify=str(tmp_path / "ca.crt")), "secure").put("k")
        words = [source.endpoint, "--credentials", str(tmp_path / "source.key")]
        assert "--ca-cert" in finish(start_import(target, *words, key=Key("", ""))).errors
        for name in ("ca.crt", "tls.crt"):
            assert finish(start_import(target, *words, "--ca-cert", str(tmp_path / name), key=Key("", ""))).code == 0
    assert Bucket(target.client(), "secure").read("k") == b"data"
