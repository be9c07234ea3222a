"""Tests of headers beyond ASCII, and of those that proxies add."""

from __future__ import annotations

from email.header import decode_header, make_header

import pytest
from buckets import Bucket, Upload
from forms import form, signed_fields
from gateway import Gateway
from raw_http import Connection, Request, Response, send
from signer import Signer


def send_in_latin1(gateway: Gateway, request: Request) -> Response:
    with Connection(gateway) as connection:
        connection.write(request.head().decode().encode("latin-1") + request.body)
        return connection.response()


def test_a_foreign_header_in_latin1_is_ignored(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    bucket.put("k")
    request = signer.request("GET", f"/{bucket.name}/k")
    request.headers["cookie"] = "name=JULIÁN"
    assert send_in_latin1(gateway, request).body == b"data"


@pytest.mark.parametrize("signed_in", ["utf-8", "latin-1", None], ids=["as Node.js", "as Go", "all in UTF-8"])
def test_metadata_comes_back_in_ascii(gateway: Gateway, signer: Signer, bucket: Bucket, signed_in: str | None) -> None:
    signer.encoding = signed_in or "utf-8"
    request = signer.request("PUT", f"/{bucket.name}/k", b"data", {"x-amz-meta-author": "Müller"})
    assert (send_in_latin1 if signed_in else send)(gateway, request).status == 200
    author = bucket.head("k")["Metadata"]["author"]
    assert author.isascii() and str(make_header(decode_header(author))) == "Müller"
    bucket.put("copy", Metadata={"author": author})
    assert bucket.head("copy")["Metadata"] == {"author": author}


@pytest.mark.parametrize("header", [("x-forwarded-proto", "https, http"), ("forwarded", 'for=10.0.0.1;Proto="https"')])
def test_urls_have_the_scheme_of_the_proxy(
    gateway: Gateway, signer: Signer, bucket: Bucket, header: tuple[str, str]
) -> None:
    url = f"https://{gateway.host}/{bucket.name}/k"
    upload = Upload(bucket, "k")
    parts = f"<C><Part><PartNumber>1</PartNumber><ETag>{upload.part(1)['ETag']}</ETag></Part></C>"
    completion = signer.request("POST", f"/{bucket.name}/k?uploadId={upload.names['UploadId']}", parts.encode())
    post = form(gateway, bucket, signed_fields(bucket, "k"))
    for request in (completion, post):
        request.headers.update([header])
    assert f"<Location>{url}</Location>".encode() in send(gateway, completion).body
    assert send(gateway, post).headers["location"] == url
