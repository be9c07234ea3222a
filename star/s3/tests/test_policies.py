"""Tests of bucket policies, and of the public access block."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
import starstore
from buckets import Bucket
from checks import MIB, data, outcome, refused
from forms import form
from gateway import ADMIN, S3, Gateway, single, unique_name
from policies import NativeConnection, policy, set_policy, statement
from raw_http import fetch, send
from times import wait_until


def publish(bucket: Bucket, pattern: str = "*") -> None:
    set_policy(bucket, statement("Allow", "GetObject", f"{bucket.name}/{pattern}"))


def block(bucket: Bucket, **flags: bool) -> None:
    bucket.put_public_access_block(PublicAccessBlockConfiguration=flags)


def public_in(gateway: Gateway, bucket: Bucket) -> list[str]:
    rows = map(json.loads, gateway.star("s3", "buckets", "--json").splitlines())
    return list(next(row for row in rows if row["name"] == bucket.name)["public"])


def fails(gateway: Gateway, *words: str) -> str:
    """Runs a command of `star` that must fail, and returns its message."""
    done = subprocess.run(gateway.star_command(*words), cwd=gateway.directory, capture_output=True, text=True)
    assert done.returncode != 0, done.stdout
    return done.stderr


def test_a_public_prefix(gateway: Gateway, second_s3: S3, any_bucket: Bucket) -> None:
    bucket = any_bucket
    for key in ("public/a", "public-not", "secret"):
        bucket.put(key)
    assert fetch(gateway, f"/{bucket.name}/public/a").status == 403 and public_in(gateway, bucket) == []
    publish(Bucket(second_s3, bucket.name), "public/*")
    assert fetch(gateway, f"/{bucket.name}/public/a").body == b"data"
    assert fetch(gateway, f"/{bucket.name}/public/a", headers={"range": "bytes=1-2"}).body == b"at"
    assert fetch(gateway, f"/{bucket.name}/public/../secret").status == 404
    for target in ("/secret", "/public-not", "/absent", "", "?prefix=public/", "/public/a?versionId=null", "?policy"):
        assert fetch(gateway, f"/{bucket.name}{target}").error == (403, "AccessDenied"), target
    assert fetch(gateway, f"/{bucket.name}/public/a?response-content-type=text/html").status == 400
    assert public_in(gateway, bucket) == [f"read {bucket.name}/public/*"]
    assert bucket.get_bucket_policy_status()["PolicyStatus"]["IsPublic"]
    bucket.delete_bucket_policy()
    assert fetch(gateway, f"/{bucket.name}/public/a").status == 403
    assert outcome(bucket.get_bucket_policy) == "NoSuchBucketPolicy"


def test_a_stranger_cannot_tell_whether_a_bucket_exists(gateway: Gateway, bucket: Bucket) -> None:
    set_policy(bucket, statement("Deny", "*", bucket.name, f"{bucket.name}/k"))
    absent = unique_name()
    for method, target in [("GET", ""), ("PUT", ""), ("POST", "?delete"), ("GET", "/k"), ("GET", "/other")]:
        answers = [fetch(gateway, f"/{name}{target}", method) for name in (bucket.name, absent)]
        messages = [answer.body.partition(b"<RequestId>")[0] for answer in answers]
        assert messages[0].replace(bucket.name.encode(), absent.encode()) == messages[1]
    bucket.delete_bucket_policy()


def test_the_policy_of_mc_anonymous_set_download(gateway: Gateway, bucket: Bucket) -> None:
    everybody = {"AWS": ["*"]}
    prefix = {"StringEquals": {"s3:prefix": ["images"]}}
    set_policy(
        bucket,
        statement("Allow", "GetBucketLocation", bucket.name, principal=everybody),
        statement("Allow", "ListBucket", bucket.name, principal=everybody, Condition=prefix),
        statement("Allow", "GetObject", f"{bucket.name}/images*", principal=everybody),
    )
    bucket.put("images/a")
    bucket.put("secret")
    listing = fetch(gateway, f"/{bucket.name}?list-type=2&prefix=images").body
    assert b"images/a" in listing and b"secret" not in listing
    assert fetch(gateway, f"/{bucket.name}?list-type=2").status == 403


def test_a_refused_policy_leaves_the_previous_one(gateway: Gateway, bucket: Bucket) -> None:
    text = "\ufeff" + json.dumps(json.loads(policy(statement("Allow", "GetObject", f"{bucket.name}/a"))), indent=2)
    bucket.put_bucket_policy(Policy=text.replace("\n", "\r\n"))
    before = bucket.get_bucket_policy()["Policy"]
    objects = f"{bucket.name}/*"
    for wrong, status, name in [
        (statement("Allow", "GetObject", objects, Condition={"Null": {"aws:SourceVpc": True}}), 501, "SourceVpc"),
        (statement("Deny", "GetObject", objects, principal={"AWS": "NOBODY"}), 400, "NOBODY"),
        (statement("Deny", "GetObject", objects, principal={"AWS": ADMIN.id}), 400, "admin key"),
        (statement("Allow", "GetObject", objects, Sid="x" * 21_000), 400, "20480 bytes"),
    ]:
        with refused(status) as raised:
            set_policy(bucket, statement("Allow", "GetObject", objects), wrong)
        assert name in str(raised.value)
    assert bucket.get_bucket_policy()["Policy"] == before and fetch(gateway, f"/{bucket.name}/b").status == 403


def test_a_policy_gives_another_key_access(gateway: Gateway, bucket: Bucket) -> None:
    key = gateway.add_key("--read", "elsewhere/")
    set_policy(bucket, statement("Allow", "PutObject", f"{bucket.name}/in/*", principal={"AWS": key.id}))
    guest = Bucket(gateway.client(key), bucket.name)
    guest.put("in/k")
    guest.put_parts("in/k", b"again")
    assert [outcome(lambda: guest.put("out")), outcome(lambda: guest.read("in/k"))] == ["AccessDenied"] * 2
    assert fetch(gateway, f"/{bucket.name}/in/k", "PUT").status == 403 and public_in(gateway, bucket) == []


def test_secure_transport_follows_only_a_trusted_proxy(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k")
    objects, insecure = f"{bucket.name}/*", {"Bool": {"aws:SecureTransport": "false"}}
    set_policy(bucket, statement("Allow", "GetObject", objects), statement("Deny", "*", objects, Condition=insecure))
    assert fetch(gateway, f"/{bucket.name}/k").status == 403 and outcome(lambda: bucket.read("k")) == "AccessDenied"
    claims = [{"x-forwarded-proto": "https"}, {"forwarded": "proto=https"}]
    appended = [{"x-forwarded-proto": "https, http"}, {"x-forwarded-proto": "https", "forwarded": "proto=http"}, {}]
    with gateway.another("--trusted-proxy", "127.0.0.1") as behind_proxy:
        table = [(gateway, claims, 403), (behind_proxy, claims, 200), (behind_proxy, appended, 403)]
        for through, cases, status in table:
            for headers in cases:
                assert fetch(through, f"/{bucket.name}/k", headers=headers).status == status, headers


@pytest.mark.usefixtures("unguarded")
def test_a_deny_binds_native_clients(gateway: Gateway, second_s3: S3, versioned: Bucket) -> None:
    bucket, name = versioned, unique_name()
    version = bucket.put("private/k", data(5 * MIB))["VersionId"]
    bucket.put("open/k")
    key = gateway.add_key("--write", "", name=name)
    with starstore.connect(key_file=gateway.directory / f"{name}.key", transport="tcp") as connected:
        for _ in range(100):
            assert connected.stat(f"{bucket.name}/private/k")
        deny = statement("Deny", "GetObject DeleteObject", f"{bucket.name}/private/*")
        set_policy(Bucket(second_s3, bucket.name), deny)
        later = unique_name()
        gateway.add_key("--write", "", name=later)
        with starstore.connect(key_file=gateway.directory / f"{later}.key") as new:
            for client in (connected, new):
                for attempt in (client.get, client.stat, client.delete):
                    with pytest.raises(starstore.AccessDeniedError, match="policy of the bucket"):
                        attempt(f"{bucket.name}/private/k")
                assert client.get(f"{bucket.name}/open/k") is not None
                client.set(f"{bucket.name}/open/large", data(5 * MIB))
        raw = NativeConnection(gateway, key)
        records = "\U0010ffffs7Jd2QpWx9UeA4nVk5ChTw"
        for request in ("SCAN", f"{bucket.name}/"), ("DELETE_PREFIX", bucket.name), ("LIST", records):
            assert raw.ask({"type": request[0], "prefix": request[1]}) == "FORBIDDEN"
        assert raw.ask({"type": "SCAN", "prefix": f"{bucket.name}/open/"}) == "OK"
        assert outcome(lambda: bucket.read("private/k", VersionId=version)) == "AccessDenied"
        assert outcome(lambda: bucket.copy_object(Key="c", CopySource=bucket.source("private/k"))) == "AccessDenied"
        assert "has a Deny" in fails(gateway, "keys", "require", "--undo")
        bucket.delete_bucket_policy()
        assert connected.stat(f"{bucket.name}/private/k")


def test_a_deny_of_deletes_protects_unrecorded_versions(gateway: Gateway, bucket: Bucket) -> None:
    raw = NativeConnection(gateway, gateway.add_key("--write", bucket.name))
    write = {"type": "SET", "key": f"{bucket.name}/k", "value": "v"}
    set_policy(bucket, statement("Deny", "DeleteObject", f"{bucket.name}/*"))
    assert [raw.ask(write), raw.ask(write)] == ["OK", "OK"]
    bucket.set_versioning()
    assert raw.ask(write) == "FORBIDDEN"


def test_conditions_on_headers_of_writes(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("source")
    objects = f"{bucket.name}/*"
    copies = {"StringEquals": {"s3:x-amz-copy-source": f"{bucket.name}/source"}}
    set_policy(bucket, statement("Allow", "PutObject", objects, Condition=copies))
    assert (
        send(gateway, form(gateway, bucket, {"key": "k", "x-amz-copy-source": f"{bucket.name}/source"})).status == 501
    )
    assert bucket.keys() == ["source"]
    set_policy(bucket, statement("Deny", "PutObject", objects, Condition=copies))
    source = bucket.source("source", VersionId="null")
    assert outcome(lambda: bucket.copy_object(Key="k", CopySource=source)) == "AccessDenied"
    set_policy(bucket, statement("Deny", "PutObject", objects, Condition={"Null": {"s3:x-amz-acl": True}}))
    assert outcome(lambda: bucket.put_parts("k", b"data")) == "AccessDenied"
    bucket.put_parts("k", b"data", ACL="private")


def test_a_public_read_shows_neither_tags_nor_locks(gateway: Gateway, s3: S3, bucket: Bucket) -> None:
    locked = Bucket.create(s3, ObjectLockEnabledForBucket=True)
    locked.put("k", Tagging="a=b", ObjectLockLegalHoldStatus="ON")
    publish(locked)
    assert "x-amz-object-lock-legal-hold" not in fetch(gateway, f"/{locked.name}/k").headers
    other = Bucket(gateway.client(gateway.add_key("--write", bucket.name)), bucket.name)
    assert outcome(lambda: other.copy_object(Key="k", CopySource=locked.source("k"))) == "AccessDenied"
    other.copy_object(Key="k", CopySource=locked.source("k"), TaggingDirective="REPLACE")


def test_a_restored_deny_binds_native_clients(tmp_path: Path) -> None:
    with single(tmp_path, "--data", "old") as old:
        bucket = Bucket.create(old.client())
        bucket.put("k")
        set_policy(bucket, statement("Deny", "DeleteObject", f"{bucket.name}/*"))
        old.star("backup", "all.bak")
    with single(tmp_path, "--data", "new") as new:
        raw = NativeConnection(new, new.add_key("--write", ""))
        new.star("restore", "all.bak")
        assert raw.ask({"type": "DELETE", "key": f"{bucket.name}/k"}) == "FORBIDDEN"


def test_the_deny_of_a_deleted_bucket_ends(gateway: Gateway, bucket: Bucket) -> None:
    raw = NativeConnection(gateway, gateway.add_key("--write", bucket.name))
    write = {"type": "SET", "key": f"{bucket.name}/k", "value": "v"}
    set_policy(bucket, statement("Deny", "PutObject", f"{bucket.name}/*"))
    assert raw.ask(write) == "FORBIDDEN"
    bucket.delete_bucket()
    wait_until(lambda: raw.ask(write) == "OK")


def test_a_gateway_without_the_key_folder_refuses_a_deny(gateway: Gateway, bucket: Bucket, tmp_path: Path) -> None:
    with gateway.with_key_file(tmp_path) as other:
        through = Bucket(other.client(), bucket.name)
        with refused(400, "InvalidRequest") as raised:
            set_policy(through, statement("Deny", "DeleteObject", f"{bucket.name}/*"))
        assert "native clients could avoid" in str(raised.value)
        publish(through)


def test_an_admin_can_always_replace_a_policy(gateway: Gateway, bucket: Bucket) -> None:
    writer = Bucket(gateway.client(gateway.add_key("--manage", f"{bucket.name}/")), bucket.name)
    set_policy(writer, statement("Deny", "*", bucket.name, f"{bucket.name}/*"))
    assert [outcome(writer.delete_bucket_policy), outcome(bucket.keys)] == ["AccessDenied"] * 2
    bucket.delete_bucket_policy()
    assert writer.keys() == []


def test_the_public_access_block(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k")
    publish(bucket)
    block(bucket, BlockPublicPolicy=True, BlockPublicAcls=True)
    assert fetch(gateway, f"/{bucket.name}/k").status == 200
    for attempt in (lambda: publish(bucket, "k"), lambda: bucket.put("k", ACL="public-read")):
        assert outcome(attempt) == "AccessDenied"
    block(bucket, RestrictPublicBuckets=True)
    assert fetch(gateway, f"/{bucket.name}/k").status == 403 and public_in(gateway, bucket) == []
    flags = bucket.get_public_access_block()["PublicAccessBlockConfiguration"]
    assert [name for name, is_set in flags.items() if is_set] == ["RestrictPublicBuckets"]
    bucket.delete_public_access_block()
    assert fetch(gateway, f"/{bucket.name}/k").status == 200


@pytest.mark.parametrize("kind", ["text/html", "image/svg+xml", "video/mp4, text/html", "Application/XML"])
def test_a_public_document_has_an_origin_of_its_own(gateway: Gateway, bucket: Bucket, kind: str) -> None:
    bucket.put("k", ContentType=kind)
    publish(bucket)
    sandbox = fetch(gateway, f"/{bucket.name}/k").headers["content-security-policy"]
    assert sandbox.startswith("sandbox") and "allow-same-origin" not in sandbox


def test_a_presigned_document_has_an_origin_of_its_own(gateway: Gateway, presigning: Bucket) -> None:
    def is_isolated(key: str, **more: str) -> bool:
        url = presigning.s3.generate_presigned_url("get_object", {"Bucket": presigning.name, "Key": key, **more})
        answer = fetch(gateway, url.removeprefix(gateway.endpoint))
        assert answer.status == 200
        return answer.headers.get("content-security-policy", "").startswith("sandbox")

    presigning.put("page", ContentType="text/html")
    presigning.put("paper", ContentType="application/pdf")
    assert is_isolated("page") and is_isolated("paper", ResponseContentType="text/html") and not is_isolated("paper")
