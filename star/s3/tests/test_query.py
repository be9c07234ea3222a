"""Tests of query parameters that Star does not know, such as cache busters."""

from __future__ import annotations

import pytest
from botocore.auth import HmacV1Auth, HmacV1QueryAuth, S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from buckets import Bucket
from gateway import ADMIN, Gateway
from policies import set_policy, statement
from raw_http import fetch, send
from signer import Signer

#: Queries in the encoding of an SDK.
ENCODED = [
    *("1712345678", "v=", "download", "w=2&w=1", "w=1&w=1", "w&w=", "%FC=%E9", "x-id=1&x-id=2", "response-time=1"),
    # These have a meaning only for buckets, or beside other parameters.
    *("prefix", "prefix=a&prefix=b", "location=x", "versions", "policy=2&policy=1", "usage", "uploads", "website"),
    *("Expires=1", "Signature=x", "Expires=1&Signature=x", "X-Amz-Signature=x", "select=name", "part=1"),
]
MALFORMED = ["%zz", "%", "a=1;b", "&&", "=", "=1", "a=b=c", "?"]


@pytest.fixture
def path(bucket: Bucket) -> str:
    """The path of a public object."""
    bucket.put("k")
    set_policy(bucket, statement("Allow", "GetObject", f"{bucket.name}/*"))
    return f"/{bucket.name}/k"


def test_a_read_ignores_unknown_parameters(gateway: Gateway, bucket: Bucket, path: str) -> None:
    bucket.put_bucket_cors(CORSConfiguration={"CORSRules": [{"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}]})
    preflight = {"origin": "https://app.test", "access-control-request-method": "GET"}
    for query in ENCODED + MALFORMED:
        assert fetch(gateway, f"{path}?{query}").body == b"data", query
        assert fetch(gateway, f"{path}?{query}", "HEAD").status == 200, query
        assert fetch(gateway, f"{path}?{query}", "OPTIONS", headers=preflight).status == 200, query


def test_a_read_keeps_the_parameters_that_have_a_meaning(gateway: Gateway, path: str) -> None:
    lacking = ["torrent", "torrent=1", "restore", "select&select-type=2", "annotation", "lambdaArn=a"]
    repeated = [f"{name}=1&{name}=2" for name in ("versionId", "partNumber", "response-expires", "X-Amz-Date")]
    for query in lacking + repeated:
        assert fetch(gateway, f"{path}?1&{query}").error == (501, "NotImplemented"), query
    for query, status in [("versionId=%FF", 400), ("response-content-type=text/html", 400), ("tagging", 403)]:
        assert fetch(gateway, f"{path}?1&{query}").status == status, query


@pytest.mark.parametrize("scheme", [S3SigV4Auth, S3SigV4QueryAuth, HmacV1Auth, HmacV1QueryAuth])
def test_the_signatures_of_an_sdk_verify(gateway: Gateway, bucket: Bucket, scheme: type) -> None:
    bucket.put("k")
    is_v4 = scheme in (S3SigV4Auth, S3SigV4QueryAuth)
    signer = scheme(Credentials(ADMIN.id, ADMIN.secret), *(("s3", "us-east-1") if is_v4 else ()))
    for query in ENCODED:
        # These would collide with the parameters of a presigned URL.
        if "Query" in scheme.__name__ and ("Signature" in query or "Expires" in query):
            continue
        request = AWSRequest("GET", f"{gateway.endpoint}/{bucket.name}/k?{query}")
        signer.add_auth(request)
        assert fetch(gateway, request.url, headers=dict(request.headers)).body == b"data", query


def test_an_added_parameter_breaks_a_signature_of_version_4(gateway: Gateway, signer: Signer, path: str) -> None:
    url, request = signer.url("GET", f"{path}?w=1&w=1"), signer.request("GET", f"{path}?w=1&w=1")
    assert fetch(gateway, url).status == send(gateway, request).status == 200
    for added in ("1", "w=1", "w=2", "%FF", "=", "versions", "Signature=x"):
        assert fetch(gateway, f"{url}&{added}").error == (403, "SignatureDoesNotMatch"), added
    for added in ("1", "w=1", "X-Amz-Signature=x"):
        assert fetch(gateway, f"{request.target}&{added}", headers=request.headers).status == 403, added


def test_a_listing_ignores_only_parameters_with_a_value(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    for query in ("v=1", "w=1&w=2", "%FC=%E9"):
        assert b"ListBucketResult" in send(gateway, signer.request("GET", f"/{bucket.name}?{query}")).body, query
    for query in ("future", "future=", "w=1&w", "website&acl", "website&logging", "prefix=a&prefix=b"):
        assert send(gateway, signer.request("GET", f"/{bucket.name}?{query}")).status == 501, query
    for query, status in [("website", 404), ("website=", 404), ("events=a", 400), ("events=a&events=b", 400)]:
        assert send(gateway, signer.request("GET", f"/{bucket.name}?{query}")).status == status, query


def test_a_write_refuses_unknown_parameters(gateway: Gateway, signer: Signer, bucket: Bucket, path: str) -> None:
    for query, status in [("1", 501), ("v=1", 501), ("w=1&w=2", 501), ("%FF=1", 400), ("versions", 405)]:
        for method in ("PUT", "DELETE"):
            assert send(gateway, signer.request(method, f"{path}?{query}")).status == status, query
    assert bucket.read("k") == b"data"
