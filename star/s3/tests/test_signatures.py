"""Tests of signatures in the Authorization header."""

from __future__ import annotations

import pytest
from buckets import Bucket
from checks import MIB, data
from gateway import ADMIN, Gateway, Key
from raw_http import Request, fetch, send
from signer import Signer, sha256


def test_a_request_needs_a_known_key_and_its_secret(gateway: Gateway, bucket: Bucket) -> None:
    path = f"/{bucket.name}/k"
    for key, code in [
        (Key("UNKNOWN", ADMIN.secret), "InvalidAccessKeyId"),
        (Key(ADMIN.id, "wrong"), "SignatureDoesNotMatch"),
    ]:
        assert send(gateway, Signer(gateway, key).request("PUT", path)).error == (403, code)
        assert send(gateway, Signer(gateway, key).request_v2("PUT", path)).error == (403, code)
    assert bucket.keys() == []


def test_anonymous_requests_are_denied(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k")
    for method in ("GET", "PUT", "DELETE"):
        for path in (f"/{bucket.name}", f"/{bucket.name}/k"):
            assert fetch(gateway, path, method).error == (403, "AccessDenied")
    assert bucket.name.encode() not in fetch(gateway, "/").body
    assert bucket.read("k") == b"data"


def test_the_signature_covers_method_path_query_and_headers(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    good = signer.request("PUT", f"/{bucket.name}/k", headers={"x-amz-meta-a": "two   words"})
    for changed in (
        Request("DELETE", good.target, good.headers),
        Request("PUT", good.target + "2", good.headers),
        Request("PUT", good.target + "?x-id=PutObject", good.headers),
        Request("PUT", good.target, {**good.headers, "x-amz-meta-a": "other"}),
        Request("PUT", good.target, {**good.headers, "host": "127.0.0.1"}),
    ):
        assert send(gateway, changed).error == (403, "SignatureDoesNotMatch")
    assert bucket.keys() == []
    assert send(gateway, good).status == 200


@pytest.mark.parametrize("size", [0, 10, 5 * MIB])
def test_the_body_must_match_its_signed_hash(gateway: Gateway, signer: Signer, bucket: Bucket, size: int) -> None:
    request = signer.request("PUT", f"/{bucket.name}/k", data(size), payload=sha256(b"other"))
    assert send(gateway, request).error == (400, "XAmzContentSHA256Mismatch")
    assert bucket.keys() == []


def test_an_xml_body_must_match_its_signed_hash(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    body = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    assert (
        send(gateway, signer.request("PUT", f"/{bucket.name}?versioning", body, payload=sha256(b"other"))).status == 400
    )
    assert "Status" not in bucket.get_bucket_versioning()


@pytest.mark.parametrize("name", ["x-amz-copy-source", "x-amz-meta-a", "x-amz-tagging"])
def test_an_unsigned_amz_header_is_refused(gateway: Gateway, signer: Signer, bucket: Bucket, name: str) -> None:
    bucket.put("secret")
    for request in (signer.request("PUT", f"/{bucket.name}/k"), signer.request_v2("PUT", f"/{bucket.name}/k")):
        request.headers[name] = f"{bucket.name}/secret"
        assert send(gateway, request).status == 403
    assert bucket.keys() == ["secret"]


@pytest.mark.parametrize("minutes", [-60 * 24 * 365, -16, -10, 0, 14, 20])
def test_a_signature_is_valid_for_15_minutes(gateway: Gateway, bucket: Bucket, minutes: int) -> None:
    signer, path = Signer(gateway, minutes=minutes), f"/{bucket.name}/k"
    expected = (200, "") if abs(minutes) < 15 else (403, "RequestTimeTooSkewed")
    assert send(gateway, signer.request("PUT", path)).error == expected
    assert send(gateway, signer.request_v2("PUT", path)).error == expected
    assert send(gateway, signer.request_v2("PUT", path, "x-amz-date")).error == expected


def test_the_weekday_of_a_date_is_ignored(gateway: Gateway, signer: Signer) -> None:
    for date, code in [("Mon, 07 Jul 2010 12:00:00 GMT", "RequestTimeTooSkewed"), ("Mon, noon", "AccessDenied")]:
        request = signer.request_v2("GET", "/")
        request.headers["date"] = date
        assert send(gateway, request).error == (403, code)


def test_an_unsigned_date_does_not_renew_a_v2_signature(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    old = Signer(gateway, minutes=-60).request_v2("PUT", f"/{bucket.name}/k", "x-amz-date")
    old.headers["date"] = signer.request_v2("GET", "/").headers["date"]
    assert send(gateway, old).status == 403


def test_the_whole_signature_is_compared(gateway: Gateway, signer: Signer) -> None:
    for request, length in [(signer.request("GET", "/"), 64), (signer.request_v2("GET", "/"), 28)]:
        assert send(gateway, request).status == 200
        start, good = request.headers["authorization"][:-length], request.headers["authorization"][-length:]
        changed = [good[:at] + ("1" if good[at] == "0" else "0") + good[at + 1 :] for at in (0, 13, length - 1)]
        for signature in ("", good[:4], good[:-4], good + "00", *changed):
            request.headers["authorization"] = start + signature
            assert send(gateway, request).status in (400, 403), signature


@pytest.mark.parametrize("value", ["AWS", "AWS :", "Bearer x", "AWS4-HMAC-SHA256", "AWS4-HMAC-SHA256 Credential=é/,,"])
def test_a_malformed_authorization_is_refused(gateway: Gateway, bucket: Bucket, value: str) -> None:
    assert fetch(gateway, f"/{bucket.name}", headers={"authorization": value}).status in (400, 403)
