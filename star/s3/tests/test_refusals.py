"""Tests that unsupported features are refused by name, and change nothing."""

from __future__ import annotations

import re
from functools import partial

import pytest
from buckets import Bucket
from checks import outcome, refused
from forms import form, signed_fields
from gateway import S3, Gateway, unique_name
from policies import set_policy, statement
from raw_http import Response, fetch, send
from signer import Signer


def assert_names(answer: Response, feature: str) -> None:
    assert answer.error == (501, "NotImplemented")
    message = answer.body.decode().partition("<Message>")[2].partition("</Message>")[0]
    assert re.search(feature, message, re.IGNORECASE), message


@pytest.mark.parametrize(
    "name",
    [
        "accelerate",
        "analytics",
        "encryption",
        "intelligent-tiering",
        "inventory",
        "logging",
        "metrics",
        "replication",
        "requestPayment",
        "website",
    ],
)
def test_bucket_features(gateway: Gateway, signer: Signer, bucket: Bucket, name: str) -> None:
    # The message may spell the name in words.
    assert_names(send(gateway, signer.request("PUT", f"/{bucket.name}?{name}", b"<Configuration/>")), name[:5])
    # None of these may be taken for ListObjects, DeleteBucket or CreateBucket.
    assert b"ListBucketResult" not in send(gateway, signer.request("GET", f"/{bucket.name}?{name}")).body
    send(gateway, signer.request("DELETE", f"/{bucket.name}?{name}"))
    bucket.delete_bucket()
    send(gateway, signer.request("PUT", f"/{bucket.name}?{name}"))
    assert outcome(bucket.keys) == "NoSuchBucket"


@pytest.mark.parametrize(
    ("name", "action", "status"),
    [
        ("abac", "GetBucketAbac", 200),
        ("accelerate", "GetAccelerateConfiguration", 200),
        ("analytics", "GetAnalyticsConfiguration", 200),
        ("intelligent-tiering", "GetIntelligentTieringConfiguration", 200),
        ("inventory&id=a", "GetInventoryConfiguration", 404),
        ("logging", "GetBucketLogging", 200),
        ("metadataConfiguration", "GetBucketMetadataTableConfiguration", 404),
        ("metrics", "GetMetricsConfiguration", 200),
        ("replication", "GetReplicationConfiguration", 404),
        ("requestPayment", "GetBucketRequestPayment", 200),
        ("website", "GetBucketWebsite", 404),
    ],
)
def test_reading_a_missing_feature_needs_its_action(
    gateway: Gateway, bucket: Bucket, name: str, action: str, status: int
) -> None:
    for allowed, expected in [("ListBucket", 403), (action, status)]:
        set_policy(bucket, statement("Allow", allowed, bucket.name))
        assert fetch(gateway, f"/{bucket.name}?{name}").status == expected


@pytest.mark.parametrize(
    ("method", "name"), [("POST", "restore"), ("POST", "select"), ("GET", "torrent"), ("PUT", "renameObject")]
)
def test_object_features(gateway: Gateway, signer: Signer, bucket: Bucket, method: str, name: str) -> None:
    bucket.put("k")
    assert_names(send(gateway, signer.request(method, f"/{bucket.name}/k?{name}")), name[:5])
    assert bucket.read("k") == b"data"


@pytest.mark.parametrize(
    ("name", "value", "feature"),
    [
        ("x-amz-server-side-encryption", "AES256", "encryption"),
        ("x-amz-server-side-encryption", "aws:kms", "encryption"),
        ("x-amz-server-side-encryption-customer-algorithm", "AES256", "encryption"),
        ("x-amz-acl", "aws-exec-read", "acl"),
        ("x-amz-grant-read", "id=other", "acl|grant"),
        ("x-amz-website-redirect-location", "/other", "website"),
        ("x-amz-write-offset-bytes", "4", "append|offset"),
    ],
)
def test_headers_of_writes(
    gateway: Gateway, signer: Signer, bucket: Bucket, name: str, value: str, feature: str
) -> None:
    bucket.put("k")
    path, headers = f"/{bucket.name}/k", {name: value}
    for request in (
        signer.request("PUT", path, b"new", headers),
        signer.request("PUT", path + "2", b"", {**headers, "x-amz-copy-source": path}),
        signer.request("POST", path + "?uploads", b"", headers),
    ):
        assert_names(send(gateway, request), feature)
    assert (bucket.keys(), bucket.read("k"), bucket.uploads()) == (["k"], b"data", [])


def test_encryption_in_a_form(gateway: Gateway, bucket: Bucket) -> None:
    field = {"x-amz-server-side-encryption": "AES256"}
    assert_names(send(gateway, form(gateway, bucket, {**signed_fields(bucket, "k", field), **field})), "encryption")
    assert bucket.keys() == []


def test_only_canned_acls_are_accepted(gateway: Gateway, s3: S3, bucket: Bucket) -> None:
    bucket.put("k", ACL="private")
    absent = Bucket(s3, unique_name())
    everyone = {"Type": "Group", "URI": "http://acs.amazonaws.com/groups/global/AllUsers"}
    for call in (bucket.put_bucket_acl, partial(bucket.put_object_acl, Key="k")):
        with refused(501, "NotImplemented"):
            call(ACL="log-delivery-write")
        with refused(501, "NotImplemented"):
            call(AccessControlPolicy={"Grants": [{"Grantee": everyone, "Permission": "WRITE_ACP"}]})
    with refused(501, "NotImplemented"):
        absent.create_bucket(ACL="log-delivery-write")
    assert outcome(absent.keys) == "NoSuchBucket"
    assert bucket.read("k") == b"data" and fetch(gateway, f"/{bucket.name}/k").status == 403


def test_lifecycle_transitions(bucket: Bucket) -> None:
    rule = {"Status": "Enabled", "Filter": {}, "Transitions": [{"Days": 30, "StorageClass": "GLACIER"}]}
    with refused(501, "NotImplemented"):
        bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})
    assert outcome(bucket.get_bucket_lifecycle_configuration) == "NoSuchLifecycleConfiguration"
