"""Tests of uploads by POST forms."""

from __future__ import annotations

from typing import Any
from xml.etree import ElementTree

from buckets import Bucket
from checks import data, etag
from forms import BOUNDARY, form, signed_fields
from gateway import Gateway
from raw_http import send


def test_a_form_writes_an_object(gateway: Gateway, presigning: Bucket, bucket: Bucket) -> None:
    headers: dict[str, Any] = {"Content-Type": "image/jpeg", "x-amz-meta-a": "1"}
    fields = signed_fields(presigning, "in/${filename}", **headers)
    almost_boundaries = f"\r\n--{BOUNDARY[:-1]}\r\n".encode() * 20_000
    for body in (b"", almost_boundaries):
        answer = send(gateway, form(gateway, bucket, fields, body))
        assert answer.error == (204, "")
        assert answer.headers["etag"] == etag(bucket.read("in/photo.jpg")) == etag(body)
    head = bucket.head("in/photo.jpg")
    assert (head["ContentType"], head["Metadata"]) == ("image/jpeg", {"a": "1"})


def test_no_request_names_the_gateways_own_metadata_entry(gateway: Gateway, bucket: Bucket) -> None:
    headers: dict[str, Any] = {"x-amz-meta-s3:": "{}"}
    assert send(gateway, form(gateway, bucket, signed_fields(bucket, "k", **headers))).error == (400, "InvalidArgument")
    assert bucket.keys() == []
    # In a header, the first colon ends the name.
    bucket.put("k", Metadata={"s3": ":{}"})
    assert bucket.head("k")["Metadata"] == {"s3": ":{}"}


def test_a_form_chooses_its_answer(gateway: Gateway, bucket: Bucket) -> None:
    answer = send(gateway, form(gateway, bucket, signed_fields(bucket, "k", success_action_status="201")))
    assert answer.status == 201 and ElementTree.fromstring(answer.body).findtext("Key") == "k"
    page = f"{gateway.endpoint}/done"
    answer = send(gateway, form(gateway, bucket, signed_fields(bucket, "k", success_action_redirect=page)))
    assert answer.status == 303
    assert answer.headers["location"].startswith(f"{page}?") and "key=k" in answer.headers["location"]


def test_the_policy_is_enforced(gateway: Gateway, presigning: Bucket, bucket: Bucket, versioned: Bucket) -> None:
    good = signed_fields(presigning, "in/${filename}")
    for fields in (
        {**good, "key": "out/k"},
        {**good, "x-amz-meta-extra": "1"},
        {**good, "key": "k", "policy": signed_fields(presigning, "k")["policy"]},
        signed_fields(presigning, "k", seconds=-60),
        signed_fields(presigning, "k", ["eq", "$Content-Type", "image/png"]),
        {"key": "k"},
    ):
        assert send(gateway, form(gateway, bucket, fields)).status == 403, fields
    assert send(gateway, form(gateway, versioned, good)).status == 403
    assert send(gateway, form(gateway, versioned, {**good, "bucket": bucket.name})).status in (400, 403)
    assert bucket.keys() == versioned.keys() == []


def test_the_policy_limits_the_size(gateway: Gateway, bucket: Bucket) -> None:
    for size, expected in [(1, (400, "EntityTooSmall")), (2, (204, "")), (5, (204, "")), (6, (400, "EntityTooLarge"))]:
        fields = signed_fields(bucket, str(size), ["content-length-range", 2, 5])
        assert send(gateway, form(gateway, bucket, fields, data(size))).error == expected
    assert bucket.keys() == ["2", "5"]


def test_a_file_must_end_with_a_boundary(gateway: Gateway, bucket: Bucket) -> None:
    request = form(gateway, bucket, signed_fields(bucket, "k"))
    request.body = request.body[: request.body.rindex(b"\r\n--")]
    assert send(gateway, request).status == 400
    assert bucket.keys() == []
