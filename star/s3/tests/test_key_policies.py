"""Tests of client keys that have policies in place of rights."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
from buckets import Bucket, Upload, tag_set
from checks import from_now, outcome
from gateway import Gateway, Key, single, unique_name
from policies import Json, NativeConnection, policy, set_ownership, set_policy, statement, temporary_key
from raw_http import send
from signer import Signer

DENIED = "AccessDenied"
allow = partial(statement, "Allow", principal=None)
deny = partial(statement, "Deny", principal=None)


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    """A store of its own."""
    with single(tmp_path_factory.mktemp("policies")) as started:
        yield started


@pytest.fixture
def bucket(gateway: Gateway) -> Bucket:
    return Bucket.create(gateway.client())


def add_key(gateway: Gateway, *policies: list[Json]) -> Key:
    flags = []
    for statements in policies:
        path = gateway.directory / f"{unique_name()}.json"
        path.write_text(policy(*statements))
        flags += ["--policy", str(path)]
    return gateway.add_key(*flags)


def as_key(gateway: Gateway, bucket: Bucket, *policies: list[Json]) -> Bucket:
    return Bucket(gateway.client(add_key(gateway, *policies)), bucket.name)


def allowed(**calls: Callable[[], object]) -> set[str]:
    """Returns the names of the calls that succeed. All others must be denied."""
    results = {name: outcome(call) for name, call in calls.items()}
    assert set(results.values()) <= {"OK", DENIED, "403"}, results
    return {name for name, result in results.items() if result == "OK"}


def bucket_names(bucket: Bucket) -> set[str]:
    return {entry["Name"] for entry in bucket.s3.list_buckets()["Buckets"]}


READS = "read head missing"
WRITES = "put labeled parts"
EVERYTHING = (
    f"{READS} {WRITES} attributes copy delete batch abort list versions head_bucket location buckets create tag"
)


@pytest.mark.parametrize(
    ("actions", "expected"),
    [
        pytest.param("GetBucketLocation GetObject", f"{READS} location buckets", id="readonly"),
        pytest.param("PutObject", WRITES, id="writeonly"),
        pytest.param("GetObject PutObject", f"{READS} {WRITES} copy", id="objects"),
        pytest.param("*", EVERYTHING, id="readwrite"),
    ],
)
def test_a_policy_allows_what_it_does_in_minio(gateway: Gateway, bucket: Bucket, actions: str, expected: str) -> None:
    bucket.put("k", Tagging="a=b")
    upload = Upload(bucket, "unfinished")
    user = as_key(gateway, bucket, [allow(actions, "*"), {"Effect": "Allow", "Action": ["admin:*"]}])

    def read_missing() -> None:
        if outcome(lambda: user.read("missing")) != "NoSuchKey":
            user.read("missing")

    assert set(expected.split()) == allowed(
        read=lambda: user.read("k"),
        head=lambda: user.head("k"),
        missing=read_missing,
        attributes=lambda: user.get_object_attributes(Key="k", ObjectAttributes=["ETag"]),
        copy=lambda: user.copy_object(Key="copy", CopySource=bucket.source("k")),
        tag=lambda: user.put_object_tagging(Key="k", Tagging=tag_set(a="c")),
        put=lambda: user.put("k"),
        labeled=lambda: user.put("labeled", Tagging="a=b", ACL="public-read"),
        parts=lambda: user.put_parts("parts", b"data"),
        abort=lambda: user.abort_multipart_upload(**upload.names),
        delete=lambda: user.delete("k"),
        batch=lambda: user.delete_in_batch("parts"),
        list=user.keys,
        versions=user.versions,
        head_bucket=user.head_bucket,
        location=user.get_bucket_location,
        buckets=user.s3.list_buckets,
        create=lambda: Bucket.create(user.s3),
    )


def test_a_key_sees_only_its_folder_and_its_buckets(gateway: Gateway, bucket: Bucket) -> None:
    for key in ("home/a/k", "home/b/k"):
        bucket.put(key)
    own = {"StringLike": {"s3:prefix": ["home/a/*"]}}
    top = {"StringEquals": {"s3:prefix": "", "s3:delimiter": "/"}}
    statements = [allow("*", f"{bucket.name}/home/a/*"), allow("ListBucket", bucket.name, Condition=own)]
    user = as_key(gateway, bucket, statements)
    assert user.keys(Prefix="home/a/") == ["home/a/k"]
    assert not allowed(
        all=user.keys,
        parent=lambda: user.keys(Prefix="home/"),
        buckets=user.s3.list_buckets,
        other=lambda: user.read("home/b/k"),
        missing=lambda: user.read("home/b/missing"),
        copy=lambda: user.copy_object(Key="home/a/copy", CopySource=bucket.source("home/b/k")),
        no_bucket=lambda: Bucket(user.s3, unique_name()).delete_in_batch("k"),
    )
    answer = user.delete_objects(Delete={"Objects": [{"Key": "home/a/k"}, {"Key": "home/b/k"}]})
    assert [error["Code"] for error in answer["Errors"]] == [DENIED] and bucket.keys() == ["home/b/k"]

    user = as_key(gateway, bucket, [allow("ListBucket", bucket.name, Condition=top)])
    assert bucket_names(user) == {bucket.name}
    lists = allowed(empty=lambda: user.keys(Prefix="", Delimiter="/"), absent=lambda: user.keys(Delimiter="/"))
    assert lists == {"empty"}
    assert bucket_names(as_key(gateway, bucket, [allow("ListAllMyBuckets", "*")])) == bucket_names(bucket)


def test_a_bucket_does_not_widen_a_key_but_its_deny_binds_it(gateway: Gateway, bucket: Bucket) -> None:
    key = add_key(gateway, [allow("PutBucketPolicy", bucket.name), allow("PutObject", f"{bucket.name}/*")])
    user = Bucket(gateway.client(key), bucket.name)
    set_ownership(bucket)
    bucket.put("k", ACL="public-read")
    bucket.put_bucket_acl(ACL="public-read-write")
    set_policy(
        user,
        statement("Allow", "*", bucket.name, f"{bucket.name}/*", principal={"AWS": key.id}),
        statement("Deny", "PutObject", f"{bucket.name}/frozen"),
    )
    assert {"put"} == allowed(
        put=lambda: user.put("new"),
        frozen=lambda: user.put("frozen"),
        publish=lambda: user.put("new", ACL="public-read"),
        read=lambda: user.read("k"),
        list=user.keys,
        delete=lambda: user.delete("k"),
        batch=lambda: user.delete_in_batch("k"),
    )
    assert NativeConnection(gateway, key).ask({"type": "GET", "key": f"{bucket.name}/k"}) == "FORBIDDEN"


def test_a_policy_lifts_locks_but_nothing_else_that_needs_an_admin(gateway: Gateway) -> None:
    bucket = Bucket.create(gateway.client(), ObjectLockEnabledForBucket=True)
    lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": from_now(days=1)}
    version = bucket.put("k", b"data", ObjectLockLegalHoldStatus="ON", **lock)["VersionId"]
    bucket.put_public_access_block(PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    set_policy(bucket, statement("Deny", "PutObject", f"{bucket.name}/frozen"))
    key = add_key(gateway, [allow("*", "*")])
    user = Bucket(gateway.client(key), bucket.name)
    assert not allowed(
        block=user.delete_public_access_block, acls=lambda: set_ownership(user), deny=user.delete_bucket_policy
    )
    quota = Signer(gateway, key).request("PUT", f"/{bucket.name}?quota", b"<Quota><Bytes>1</Bytes></Quota>")
    assert send(gateway, quota).error == (403, DENIED)

    limited = as_key(gateway, bucket, [allow("CreateBucket DeleteObjectVersion", "*")])
    lift = {"Key": "k", "LegalHold": {"Status": "OFF"}}
    assert outcome(lambda: limited.put_object_legal_hold(**lift)) == DENIED
    user.put_object_legal_hold(**lift)
    assert outcome(lambda: limited.delete("k", VersionId=version, BypassGovernanceRetention=True)) == DENIED
    user.delete("k", VersionId=version, BypassGovernanceRetention=True)
    locked = partial(Bucket.create, limited.s3, ObjectLockEnabledForBucket=True)
    assert allowed(plain=lambda: Bucket.create(limited.s3), locked=locked) == {"plain"}


def test_where_tags_decide_a_write_must_be_allowed_to_set_them(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k")
    bucket.put("hidden", Tagging="class=secret")
    is_secret = {"StringEquals": {"s3:ExistingObjectTag/class": "secret"}}
    user = as_key(gateway, bucket, [allow("GetObject PutObject", "*"), deny("GetObject", "*", Condition=is_secret)])
    results = [outcome(partial(user.read, key)) for key in ("k", "hidden", "missing")]
    assert results == ["OK", DENIED, "NoSuchKey"]
    assert allowed(plain=lambda: user.put("new"), tagged=lambda: user.put("new", Tagging="a=b")) == {"plain"}


def test_a_condition_on_new_tags_needs_them_in_each_request(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k", Tagging="team=a")
    has_tag = {"StringEquals": {"s3:RequestObjectTag/team": "a"}}
    user = as_key(gateway, bucket, [allow("GetObject*", "*"), allow("PutObject", "*", Condition=has_tag)])
    new = {"Bucket": bucket.name, "Key": "new"}
    upload_id = user.s3.create_multipart_upload(**new, Tagging="team=a")["UploadId"]
    assert {"tagged"} == allowed(
        tagged=lambda: user.put("new", Tagging="team=a"),
        copy=lambda: user.s3.copy_object(**new, CopySource=f"{bucket.name}/k"),
        part=lambda: user.s3.upload_part(**new, UploadId=upload_id, PartNumber=1, Body=b"data"),
    )


def each_policy_must_allow(gateway: Gateway, bucket: Bucket) -> bool:
    key = add_key(gateway, [allow("PutObject", "*/a", "*/b", "*/c")], [allow("*", "*/b", "*/c", "*/d")])
    temporary = temporary_key(gateway, key, allow("*", "*/a", "*/c", "*/d"))
    users = [Bucket(gateway.client(one), bucket.name) for one in (key, temporary)]
    return [allowed(**{name: partial(user.put, name) for name in "abcd"}) for user in users] == [{"b", "c"}, {"c"}]


def a_deny_wins(gateway: Gateway, bucket: Bucket) -> bool:
    version = bucket.set_versioning().put("k")["VersionId"]
    user = as_key(gateway, bucket, [allow("*", "*"), deny("DeleteObject PutObjectTagging", "*")])
    return {"put"} == allowed(
        put=lambda: user.put("k"),
        tagged=lambda: user.put("k", Tagging="a=b"),
        delete=lambda: user.delete("k"),
        version=lambda: user.delete_in_batch("k", VersionId=version),
    )


def a_key_publishes_only_what_it_may_do(gateway: Gateway, bucket: Bucket) -> bool:
    name = bucket.name
    own = [allow("PutBucketPolicy", name), allow("GetObject", f"{name}/a/*"), deny("GetObject", f"{name}/a/secret/*")]
    user = as_key(gateway, bucket, own)

    def publish(action: str, resource: str) -> Callable[[], None]:
        return partial(set_policy, user, statement("Allow", action, resource))

    return {"own"} == allowed(
        own=publish("GetObject", f"{name}/a/public/*.png"),
        denied=publish("GetObject", f"{name}/a/*"),
        other=publish("GetObject", f"{name}/b/*"),
        anywhere=publish("GetObject", "*/a/public/*"),
        write=publish("PutObject", f"{name}/a/public/*"),
        list=publish("ListBucket", name),
    )


#: Each check, by the planted bug that it must find.
CHECKS = {
    "ignore-second-key-policy": each_policy_must_allow,
    "ignore-key-deny": a_deny_wins,
    "key-publishes-anything": a_key_publishes_only_what_it_may_do,
}


@pytest.mark.parametrize("bug", CHECKS)
def test_a_check_passes_and_finds_its_planted_bug(gateway: Gateway, bucket: Bucket, tmp_path: Path, bug: str) -> None:
    assert CHECKS[bug](gateway, bucket)
    with single(tmp_path, STAR_PLANTED_BUG=bug) as faulty:
        assert not CHECKS[bug](faulty, Bucket.create(faulty.client()))
