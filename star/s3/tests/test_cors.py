"""Tests of cross-origin requests."""

from __future__ import annotations

from buckets import Bucket
from checks import refused
from gateway import Gateway
from raw_http import Response, fetch
from signer import Signer

ORIGIN = "https://app.example.test"
RULES = [
    {
        "AllowedOrigins": ["https://*.example.test"],
        "AllowedMethods": ["GET", "PUT"],
        "AllowedHeaders": ["x-amz-*"],
        "ExposeHeaders": ["ETag"],
        "MaxAgeSeconds": 60,
    },
    {"AllowedOrigins": ["*"], "AllowedMethods": ["HEAD"]},
]


def preflight(gateway: Gateway, bucket: Bucket, origin: str, method: str, names: str = "") -> Response:
    headers = {"origin": origin, "access-control-request-method": method}
    if names:
        headers["access-control-request-headers"] = names
    return fetch(gateway, f"/{bucket.name}/k", "OPTIONS", headers=headers)


def test_the_configuration_is_stored_and_deleted(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put_bucket_cors(CORSConfiguration={"CORSRules": RULES})
    with refused(400):
        bucket.put_bucket_cors(CORSConfiguration={"CORSRules": [{"AllowedOrigins": ["*"], "AllowedMethods": ["X"]}]})
    assert bucket.get_bucket_cors()["CORSRules"] == RULES
    bucket.delete_bucket_cors()
    with refused(404, "NoSuchCORSConfiguration"):
        bucket.get_bucket_cors()
    assert preflight(gateway, bucket, ORIGIN, "GET").status == 403


def test_a_preflight_must_match_a_rule(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put_bucket_cors(CORSConfiguration={"CORSRules": RULES})
    answer = preflight(gateway, bucket, ORIGIN, "PUT", "X-Amz-Date, x-amz-meta-a")
    assert (answer.status, answer.headers["access-control-allow-origin"]) == (200, ORIGIN)
    assert "PUT" in answer.headers["access-control-allow-methods"]
    assert "x-amz-meta-a" in answer.headers["access-control-allow-headers"]
    assert answer.headers["access-control-max-age"] == "60"
    assert preflight(gateway, bucket, "https://other.test", "HEAD").headers["access-control-allow-origin"] == "*"
    for asked in [(ORIGIN + ".other.test", "PUT", ""), (ORIGIN, "DELETE", ""), (ORIGIN, "PUT", "x-amz-date, other")]:
        answer = preflight(gateway, bucket, *asked)
        assert answer.status == 403 and "access-control-allow-origin" not in answer.headers


def test_answers_and_errors_name_an_allowed_origin(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    bucket.put_bucket_cors(CORSConfiguration={"CORSRules": RULES})
    bucket.put("k")
    path = f"/{bucket.name}/k"
    for url, status in [(signer.url("GET", path), 200), (signer.url("GET", path + "2"), 404), (path, 403)]:
        answer = fetch(gateway, url, headers={"origin": ORIGIN})
        assert (answer.status, answer.headers["access-control-allow-origin"]) == (status, ORIGIN)
        assert answer.headers["access-control-expose-headers"] == "ETag" and "origin" in answer.headers["vary"].lower()
        assert (
            "access-control-allow-origin" not in fetch(gateway, url, headers={"origin": "https://other.test"}).headers
        )
