"""Tests of canned ACLs."""

from __future__ import annotations

from pathlib import Path

import pytest
from buckets import Bucket
from checks import outcome, refused
from forms import form, signed_fields
from gateway import Gateway, single
from policies import set_ownership, set_policy, statement
from raw_http import fetch, send


def readable(gateway: Gateway, bucket: Bucket) -> list[str]:
    return [key for key in bucket.keys() if fetch(gateway, f"/{bucket.name}/{key}").status == 200]  # noqa: SIM118


def put_public_objects(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("put", ACL="public-read")
    bucket.put_parts("parts", b"data", ACL="public-read")
    bucket.copy_object(Key="copy", CopySource=bucket.source("put"), ACL="public-read")
    assert send(gateway, form(gateway, bucket, signed_fields(bucket, "form", acl="public-read"))).status == 204
    bucket.put("later")
    bucket.put_object_acl(Key="later", ACL="public-read")


def test_public_read_takes_effect_only_while_acls_are_enabled(gateway: Gateway, any_bucket: Bucket) -> None:
    bucket = any_bucket
    put_public_objects(gateway, bucket)
    public = bucket.keys()
    assert readable(gateway, bucket) == [] and len(bucket.get_object_acl(Key="put")["Grants"]) == 1
    set_ownership(bucket)
    assert readable(gateway, bucket) == [] and len(bucket.get_object_acl(Key="put")["Grants"]) == 1

    put_public_objects(gateway, bucket)
    bucket.put("private")
    bucket.put("signed", ACL="authenticated-read")
    bucket.copy_object(Key="plain-copy", CopySource=bucket.source("put"))
    assert readable(gateway, bucket) == public
    assert fetch(gateway, f"/{bucket.name}/absent").error == fetch(gateway, f"/{bucket.name}/private").error
    assert fetch(gateway, f"/{bucket.name}").status == 403
    stranger = Bucket(gateway.client(gateway.add_key("--read", "elsewhere/")), bucket.name)
    assert stranger.read("signed") == b"data" and outcome(lambda: stranger.read("private")) == "AccessDenied"

    bucket.put_public_access_block(PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
    assert readable(gateway, bucket) == []
    bucket.delete_public_access_block()
    set_ownership(bucket, "BucketOwnerEnforced")
    assert readable(gateway, bucket) == []


@pytest.mark.parametrize("bug", ["", "enabling-acls-publishes"])
def test_enabling_acls_again_publishes_nothing(tmp_path: Path, bug: str) -> None:
    with single(tmp_path, STAR_PLANTED_BUG=bug) as gateway:
        bucket = Bucket.create(gateway.client(), ObjectOwnership="ObjectWriter", ACL="public-read")
        for key in ("again", "k"):
            bucket.put(key, ACL="public-read")
        set_ownership(bucket, "BucketOwnerEnforced")
        set_ownership(bucket)
        bucket.put_object_acl(Key="again", ACL="public-read")
        assert readable(gateway, bucket) == (["again", "k"] if bug else ["again"])
        assert fetch(gateway, f"/{bucket.name}").status == 403


@pytest.mark.parametrize("bug", ["", "enabling-acls-publishes"])
def test_lifting_the_block_publishes_nothing(tmp_path: Path, bug: str) -> None:
    with single(tmp_path, STAR_PLANTED_BUG=bug) as gateway:
        bucket = Bucket.create(gateway.client(), ObjectOwnership="ObjectWriter", ACL="public-read")
        for key in ("again", "k"):
            bucket.put(key, ACL="public-read")
        bucket.put_public_access_block(PublicAccessBlockConfiguration={"BlockPublicPolicy": True})
        assert readable(gateway, bucket) == ["again", "k"]
        bucket.put_public_access_block(PublicAccessBlockConfiguration={"IgnorePublicAcls": True})
        bucket.delete_public_access_block()
        bucket.put_object_acl(Key="again", ACL="public-read")
        assert readable(gateway, bucket) == (["again", "k"] if bug else ["again"])
        assert fetch(gateway, f"/{bucket.name}").status == 403


def test_neither_the_flag_nor_a_restore_revives_an_acl(gateway: Gateway, bucket: Bucket) -> None:
    set_ownership(bucket)
    bucket.put("k", ACL="public-read")
    gateway.star("backup", f"{bucket.name}.bak", "--bucket", bucket.name)
    bucket.delete_bucket_ownership_controls()
    with gateway.another("--acls", "--bucket", bucket.name):
        bucket.put("new", ACL="public-read")
        assert readable(gateway, bucket) == ["new"]
    gateway.star("restore", f"{bucket.name}.bak", "--overwrite")
    assert readable(gateway, bucket) == ["new"]


def test_an_object_becomes_private_again(gateway: Gateway, versioned: Bucket) -> None:
    bucket = versioned
    set_ownership(bucket)
    old = [bucket.put(key, ACL="public-read")["VersionId"] for key in ("acl", "deleted", "denied", "replaced")]
    bucket.put_object_acl(Key="acl", ACL="private")
    bucket.delete("deleted")
    set_policy(bucket, statement("Deny", "GetObject", f"{bucket.name}/denied"))
    bucket.put("replaced")
    assert readable(gateway, bucket) == []
    answer = fetch(gateway, f"/{bucket.name}/deleted")
    assert answer.status == 403 and "x-amz-version-id" not in answer.headers
    assert fetch(gateway, f"/{bucket.name}/deleted?versionId={old[1]}").status == 403


def test_tools_can_copy_an_acl_as_a_list(gateway: Gateway, bucket: Bucket) -> None:
    set_ownership(bucket)
    bucket.put("a", ACL="public-read")
    bucket.put("b")
    listed = bucket.get_object_acl(Key="a")
    bucket.put_object_acl(Key="b", AccessControlPolicy={name: listed[name] for name in ("Grants", "Owner")})
    assert readable(gateway, bucket) == ["a", "b"]
    with refused(400, "InvalidArgument"):
        bucket.put("c", ACL="public")


def test_the_acl_of_a_bucket(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put_bucket_acl(ACL="public-read-write")
    assert fetch(gateway, f"/{bucket.name}/k", "PUT", b"data").status == 403
    set_ownership(bucket)
    assert fetch(gateway, f"/{bucket.name}/k", "PUT", b"data").status == 403
    bucket.put_bucket_acl(ACL="public-read-write")
    assert fetch(gateway, f"/{bucket.name}/k", "PUT", b"data").status == 200
    bucket.put_bucket_acl(ACL="public-read")
    assert b"<Key>k</Key>" in fetch(gateway, f"/{bucket.name}").body
    assert [fetch(gateway, f"/{bucket.name}/k", method).status for method in ("GET", "DELETE")] == [403, 403]


def test_who_may_list_a_bucket_learns_that_a_key_is_missing(gateway: Gateway, bucket: Bucket) -> None:
    def statuses() -> list[int]:
        return [fetch(gateway, f"/{bucket.name}/{key}").status for key in ("absent", "private")]

    set_ownership(bucket)
    bucket.put("private")
    bucket.put_bucket_acl(ACL="authenticated-read")
    assert statuses() == [403, 403]
    bucket.put_bucket_acl(ACL="public-read")
    assert statuses() == [404, 403]
    set_policy(bucket, statement("Deny", "ListBucket", bucket.name))
    assert statuses() == [403, 403]


def test_a_policy_for_listings_shows_missing_keys_only_under_its_prefix(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("open/k")
    condition = {"StringLike": {"s3:prefix": "open/*"}}
    set_policy(bucket, statement("Allow", "ListBucket", bucket.name, Condition=condition))
    targets = ("open/absent", "open/k", "absent", "absent?prefix=open/")
    assert [fetch(gateway, f"/{bucket.name}/{target}").status for target in targets] == [404, 403, 403, 403]


def test_an_unsigned_request_may_expect_an_owner(gateway: Gateway, bucket: Bucket) -> None:
    set_ownership(bucket)
    bucket.put("k", ACL="public-read")
    for owner, status in [("000000000000", 200), ("123456789012", 403)]:
        assert fetch(gateway, f"/{bucket.name}/k", headers={"x-amz-expected-bucket-owner": owner}).status == status
        assert bucket.read("k", ExpectedBucketOwner=owner) == b"data"


def test_only_an_admin_enables_acls_in_a_new_bucket(gateway: Gateway) -> None:
    writer = gateway.client(gateway.add_key("--write", "test-"))
    with refused(403, "AccessDenied"):
        Bucket.create(writer, "test-acls-of-a-writer", ObjectOwnership="ObjectWriter")
    bucket = Bucket(gateway.client(), "test-acls-of-a-writer")
    assert outcome(bucket.keys) == "NoSuchBucket"
    bucket.create_bucket(ObjectOwnership="ObjectWriter")
    bucket.put("k", ACL="public-read")
    assert readable(gateway, bucket) == ["k"]


def test_flags_for_web_applications(tmp_path: Path) -> None:
    with single(tmp_path, "--bucket", "media", "--acls", "--cors-origin", "https://*.example.com/") as gateway:
        for bucket in (Bucket(gateway.client(), "media"), Bucket.create(gateway.client())):
            bucket.put("k", ACL="public-read")
            assert readable(gateway, bucket) == ["k"]

        def allowed_origin(origin: str, method: str = "OPTIONS") -> str | None:
            asked = {"access-control-request-method": "PUT", "access-control-request-headers": "x-amz-acl"}
            answer = fetch(gateway, f"/{bucket.name}/k", method, headers={"origin": origin, **asked})
            return answer.headers.get("access-control-allow-origin")

        app = "https://app.example.com"
        assert [allowed_origin(app), allowed_origin(app, "GET"), allowed_origin("https://a.org")] == [app, app, None]
        assert fetch(gateway, f"/{bucket.name}/k").headers["vary"] == "Origin"
        rule = {"AllowedOrigins": ["https://a.org"], "AllowedMethods": ["PUT"], "AllowedHeaders": ["*"]}
        bucket.put_bucket_cors(CORSConfiguration={"CORSRules": [rule]})
        assert [allowed_origin(app), allowed_origin("https://a.org")] == [None, "https://a.org"]
