"""Tests of the limits on objects, XML, headers, forms and metadata."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from buckets import Bucket, Upload
from checks import GIB, KIB, MIB, checksum, refused
from forms import form, signed_fields
from gateway import Gateway
from raw_http import Response, send
from signer import SIGNED_CHUNKS, UNSIGNED, Signer

TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>%s</Value></Tag></TagSet>%s</Tagging>"


def put_tags(gateway: Gateway, bucket: Bucket, xml: bytes) -> Response:
    headers = {"content-md5": checksum("MD5", xml)}
    return send(gateway, Signer(gateway).request("PUT", f"/{bucket.name}/k?tagging", xml, headers))


@pytest.mark.parametrize(("size", "expected"), [(5 * GIB, (100, "")), (5 * GIB + 1, (400, "EntityTooLarge"))])
def test_a_put_has_at_most_5_gib(
    gateway: Gateway, signer: Signer, bucket: Bucket, size: int, expected: tuple[int, str]
) -> None:
    path = f"/{bucket.name}/k"
    plain = {"content-length": str(size), "expect": "100-continue"}
    chunked = {**plain, "content-length": str(size + MIB), "x-amz-decoded-content-length": str(size)}
    for target in (path, f"{path}?partNumber=1&uploadId={Upload(bucket, 'k').names['UploadId']}"):
        for headers, payload in [(plain, UNSIGNED), (chunked, SIGNED_CHUNKS)]:
            assert send(gateway, signer.request("PUT", target, b"", headers, payload)).error == expected


def test_xml_has_at_most_4_mib(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    bucket.put("k")
    padding = b" " * (4 * MIB - len(TAGS % (b"1", b"")))
    assert put_tags(gateway, bucket, TAGS % (b"1", padding)).status == 200
    too_long = TAGS % (b"22", padding)
    assert put_tags(gateway, bucket, too_long).status == 400
    without_length = signer.request("PUT", f"/{bucket.name}/k?tagging", too_long)
    without_length.headers["transfer-encoding"] = "chunked"
    without_length.body = b"%x\r\n%s\r\n0\r\n\r\n" % (len(too_long), too_long)
    assert send(gateway, without_length).status in (400, 411)
    assert bucket.tags("k") == {"a": "1"}


def test_xml_has_no_dtd(gateway: Gateway, bucket: Bucket, tmp_path: Path) -> None:
    bucket.put("k")
    (tmp_path / "file").write_text("text")
    for xml in (
        b"<!DOCTYPE Tagging>" + TAGS % (b"1", b""),
        b'<!DOCTYPE Tagging [<!ENTITY e "text">]>' + TAGS % (b"&e;", b""),
        b'<!DOCTYPE Tagging [<!ENTITY e SYSTEM "file://%s/file">]>' % bytes(tmp_path) + TAGS % (b"&e;", b""),
    ):
        assert put_tags(gateway, bucket, xml).error == (400, "MalformedXML")
    assert bucket.tags("k") == {}


def test_malformed_xml_is_refused(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k")
    assert put_tags(gateway, bucket, TAGS % (b"&#65;&#x42;<!-- comment --><![CDATA[C]]>", b"")).status == 200
    deep = b"<Tagging>" + b"<a>" * 100_000 + b"</a>" * 100_000 + b"</Tagging>"
    for xml in (b"text", b"<Other/>", (TAGS % (b"1", b""))[:-10], TAGS % (b"&e;", b""), TAGS % (b"\xff", b""), deep):
        assert put_tags(gateway, bucket, xml).error == (400, "MalformedXML"), xml[:100]
    assert bucket.tags("k") == {"a": "ABC"}


def test_headers_have_at_most_32_kib(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    for size, statuses in [(31, [200]), (33, [400, 431]), (1024, [400, 431])]:
        request = signer.request("PUT", f"/{bucket.name}/{size}", headers={"padding": "x" * size * KIB})
        assert send(gateway, request).status in statuses
    assert bucket.keys() == ["31"]


def test_form_fields_have_at_most_64_kib(gateway: Gateway, bucket: Bucket) -> None:
    for count, size, status in [(1, 60, 204), (1, 65, 400), (9, 8, 400)]:
        padding = {f"x-ignore-{number}": "x" * size * KIB for number in range(count)}
        assert send(gateway, form(gateway, bucket, {**signed_fields(bucket, str(size)), **padding})).status == status
    assert bucket.keys() == ["60"]


def test_user_metadata_has_at_most_2_kib(bucket: Bucket) -> None:
    largest = {"a": "x" * 1023, "b": "x" * 1023}
    bucket.put("k", Metadata=largest)
    copy = partial(bucket.copy_object, CopySource=bucket.source("k"), MetadataDirective="REPLACE")
    for write in (bucket.put_object, bucket.create_multipart_upload, copy):
        with refused(400, "MetadataTooLarge"):
            write(Key="k", Metadata={**largest, "b": "x" * 1024})
    assert bucket.head("k")["Metadata"] == largest


def test_a_key_has_at_most_1024_bytes(any_bucket: Bucket) -> None:
    key = "é" * 512
    any_bucket.put(key)
    any_bucket.put_parts(key, b"part")
    with refused(400, "KeyTooLongError"):
        any_bucket.put(key + "x")
    assert any_bucket.keys() == [key] and any_bucket.read(key) == b"part"


def test_one_request_deletes_at_most_1000_keys(bucket: Bucket) -> None:
    objects = [{"Key": str(number)} for number in range(1001)]
    bucket.put("0")
    with refused(400):
        bucket.delete_objects(Delete={"Objects": objects})
    assert bucket.keys() == ["0"]
    assert len(bucket.delete_objects(Delete={"Objects": objects[:1000]})["Deleted"]) == 1000
