"""Tests of STS."""

from __future__ import annotations

import base64
import json

import boto3
import pytest
from buckets import Bucket
from checks import outcome, refused
from gateway import ADMIN, S3, Gateway, Key, unique_name
from policies import ask_sts, policy, set_policy, statement, temporary_key
from raw_http import fetch, send
from signer import Signer
from times import wait_until


def sts(gateway: Gateway, key: Key) -> S3:
    keys = {"aws_access_key_id": key.id, "aws_secret_access_key": key.secret, "aws_session_token": key.token}
    return boto3.client("sts", endpoint_url=gateway.endpoint, **keys)


def test_the_key_that_an_iceberg_catalog_vends(gateway: Gateway, bucket: Bucket) -> None:
    name = unique_name()
    catalog = gateway.add_key("--write", f"{bucket.name}/tables/", name=name)
    bucket.put("secret")
    bucket.put("tables/b/k")
    prefix = {"StringLike": {"s3:prefix": "tables/a/*"}}
    text = policy(
        statement("Allow", "GetObject PutObject DeleteObject", f"{bucket.name}/tables/a/*", principal=None),
        statement("Allow", "GetObject", f"{bucket.name}/secret", principal=None),
        statement("Allow", "ListBucket", bucket.name, principal=None, Condition=prefix),
        {"Effect": "Allow", "Action": ["kms:Decrypt"], "Resource": ["arn:aws:kms:us-east-1:1:key/*"]},
    )
    role = {"RoleArn": "arn:aws:iam::123456789012:role/any", "RoleSessionName": "catalog", "ExternalId": "any"}
    given = sts(gateway, catalog).assume_role(**role, Policy=text, DurationSeconds=900)["Credentials"]
    key = Key(given["AccessKeyId"], given["SecretAccessKey"], given["SessionToken"])
    with gateway.another() as other:
        table = Bucket(other.client(key), bucket.name)
        table.put_parts("tables/a/k", b"data")
        assert table.keys(Prefix="tables/a/") == ["tables/a/k"]
    table = Bucket(gateway.client(key), bucket.name)
    for attempt in (table.keys, lambda: table.read("tables/b/k"), lambda: table.read("secret")):
        assert outcome(attempt) == "AccessDenied"
    with refused(403, "AccessDenied"):
        sts(gateway, key).assume_role(**role)
    assert sts(gateway, key).get_caller_identity()["UserId"] == catalog.id
    gateway.star("keys", "revoke", name)
    wait_until(lambda: outcome(lambda: table.read("tables/a/k")) == "InvalidAccessKeyId")


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_a_url_ends_with_its_key(gateway: Gateway, bucket: Bucket, version: str) -> None:
    bucket.put("k")

    def status(seconds: int) -> int:
        client = gateway.client(temporary_key(gateway, ADMIN, seconds=seconds), signature_version=version)
        url = client.generate_presigned_url("get_object", {"Bucket": bucket.name, "Key": "k"})
        if seconds == 1:
            wait_until(lambda: fetch(gateway, url).error == (400, "ExpiredToken"))
        return fetch(gateway, url).status

    assert [status(3600), status(1)] == [200, 400]


def test_a_changed_token_is_refused(gateway: Gateway, bucket: Bucket) -> None:
    key = temporary_key(gateway, ADMIN, statement("Allow", "GetObject", "none/*", principal=None))
    claims = json.loads(base64.urlsafe_b64decode(f"{key.token}=="))
    wider = base64.urlsafe_b64encode(json.dumps({**claims, "policy": None}).encode()).decode().rstrip("=")
    for token in (wider, temporary_key(gateway, ADMIN).token, "x"):
        assert outcome(Bucket(gateway.client(key._replace(token=token)), bucket.name).keys) == "InvalidToken"
    assert outcome(Bucket(gateway.client(key._replace(token=None)), bucket.name).keys) == "InvalidAccessKeyId"
    assert Bucket(gateway.client(ADMIN._replace(token="stale")), bucket.name).keys() == []


def test_a_deny_of_the_issuer_binds_its_temporary_keys(gateway: Gateway, bucket: Bucket) -> None:
    issuer = gateway.add_key("--write", bucket.name)
    set_policy(bucket, statement("Deny", "PutObject", f"{bucket.name}/*", principal={"AWS": issuer.id}))
    with refused(403, "AccessDenied"):
        Bucket(gateway.client(temporary_key(gateway, issuer)), bucket.name).put("k")


def test_requests_that_cannot_be_honoured(gateway: Gateway, signer: Signer) -> None:
    long_policy = policy(statement("Allow", "GetObject", "b/" + "x" * 9000, principal=None))
    cases: list[tuple[dict[str, object], tuple[int, str]]] = [
        ({"PolicyArns.member.1.arn": "arn:aws:iam::aws:policy/ReadOnlyAccess"}, (501, "NotImplemented")),
        ({"Action": "AssumeRoleWithWebIdentity"}, (501, "NotImplemented")),
        ({"DurationSeconds": 604_801}, (400, "InvalidArgument")),
        ({"Policy": "{"}, (400, "MalformedPolicy")),
        ({"Policy": long_policy}, (400, "MalformedPolicy")),
    ]
    for parameters, error in cases:
        assert ask_sts(gateway, ADMIN, **parameters).error == error
    form = b"Action=AssumeRole"
    assert fetch(gateway, "/", "POST", form).status == 403
    assert fetch(gateway, signer.url("POST", "/"), "POST", form).status == 403
    assert send(gateway, signer.request("POST", "/", form, payload="UNSIGNED-PAYLOAD")).status == 403


@pytest.mark.parametrize("flags", [[], ["--allow-plain-http"]])
def test_no_secret_crosses_the_network_in_the_clear(gateway: Gateway, flags: list[str]) -> None:
    """The test plays a proxy, whose client is on another machine."""

    def ask(action: str, scheme: str) -> int:
        headers = {"content-type": "application/x-www-form-urlencoded", "x-forwarded-for": "192.0.2.7"}
        headers["x-forwarded-proto"] = scheme
        return send(second, Signer(second).request("POST", "/", f"Action={action}".encode(), headers)).status

    with gateway.another("--trusted-proxy", "127.0.0.1", *flags) as second:
        assert ask("AssumeRole", "http") == (200 if flags else 403)
        assert ask("AssumeRole", "https") == ask("GetCallerIdentity", "http") == 200
