"""Tests of presigned URLs."""

from __future__ import annotations

import re

import pytest
from buckets import Bucket, Upload
from checks import from_now
from gateway import S3, Gateway
from raw_http import fetch
from signer import UNSIGNED, Signer

WEEK = 7 * 24 * 3600


def url(bucket: Bucket, method: str, key: str = "k", seconds: int = 3600, **options: object) -> str:
    return str(bucket.s3.generate_presigned_url(method, {"Bucket": bucket.name, "Key": key, **options}, seconds))


def test_put_get_head_and_delete(gateway: Gateway, presigning: Bucket, bucket: Bucket) -> None:
    key = "a folder/ü+&=.txt"
    assert fetch(gateway, url(presigning, "put_object", key), "PUT", b"hello").status == 200
    assert bucket.read(key) == fetch(gateway, url(presigning, "get_object", key)).body == b"hello"
    assert fetch(gateway, url(presigning, "head_object", key), "HEAD").headers["content-length"] == "5"
    assert fetch(gateway, url(presigning, "delete_object", key), "DELETE").status == 204
    assert bucket.keys() == []


def test_a_url_uploads_a_part(gateway: Gateway, presigning: Bucket, bucket: Bucket) -> None:
    upload = Upload(bucket, "k")
    target = url(presigning, "upload_part", UploadId=upload.names["UploadId"], PartNumber=1)
    upload.complete({"PartNumber": 1, "ETag": fetch(gateway, target, "PUT", b"part").headers["etag"]})
    assert bucket.read("k") == b"part"


def test_a_url_sets_response_headers(gateway: Gateway, presigning: Bucket, bucket: Bucket) -> None:
    bucket.put("k")
    value = 'attachment; filename="a b.txt"'
    answer = fetch(gateway, url(presigning, "get_object", ResponseContentDisposition=value))
    assert answer.headers["content-disposition"] == value


def test_a_url_allows_only_its_request(gateway: Gateway, presigning: Bucket, bucket: Bucket) -> None:
    bucket.put("k")
    target = url(presigning, "get_object")
    assert fetch(gateway, target, "DELETE").error == (403, "SignatureDoesNotMatch")
    extended = re.sub(r"(?<=Expires=)\d+", lambda found: str(int(found[0]) + 1), target)
    for changed in (target.replace("/k?", "/other?"), target + "&tagging", target + "&versionId=null", extended):
        assert fetch(gateway, changed).error == (403, "SignatureDoesNotMatch")


def test_a_put_cannot_become_a_copy(gateway: Gateway, presigning: Bucket, bucket: Bucket) -> None:
    bucket.put("secret")
    target, source = url(presigning, "put_object"), f"{bucket.name}/secret"
    assert fetch(gateway, target, "PUT", headers={"x-amz-copy-source": source}).status == 403
    assert bucket.keys() == ["secret"]
    assert fetch(gateway, f"{target}&x-amz-copy-source={source}", "PUT").status == 403 or bucket.read("k") == b""


@pytest.mark.parametrize("name", ["legal-hold", "retention"])
def test_a_url_does_not_reach_the_lock_of_its_object(gateway: Gateway, presigning: Bucket, s3: S3, name: str) -> None:
    bucket = Bucket.create(s3, ObjectLockEnabledForBucket=True)
    bucket.put("k")
    until = f"<RetainUntilDate>{from_now(days=1):%Y-%m-%dT%H:%M:%SZ}</RetainUntilDate>"
    bodies = {
        "legal-hold": "<LegalHold><Status>ON</Status></LegalHold>",
        "retention": f"<Retention><Mode>COMPLIANCE</Mode>{until}</Retention>",
    }
    target = url(Bucket(presigning.s3, bucket.name), "put_object")
    assert fetch(gateway, f"{target}&{name}", "PUT", bodies[name].encode()).status in (400, 403)


def test_only_a_url_of_version_2_lasts_longer_than_seven_days(
    gateway: Gateway, presigning: Bucket, bucket: Bucket
) -> None:
    bucket.put("k")
    assert fetch(gateway, url(presigning, "get_object", seconds=WEEK)).status == 200
    longer = url(presigning, "get_object", seconds=WEEK + 3600)
    assert fetch(gateway, longer).status == (200 if "AWSAccessKeyId" in longer else 400)


def test_a_url_is_valid_only_in_its_period(gateway: Gateway, bucket: Bucket) -> None:
    bucket.put("k")
    path = f"/{bucket.name}/k"
    assert fetch(gateway, Signer(gateway, minutes=-3 * 24 * 60).url("GET", path, WEEK)).status == 200
    assert fetch(gateway, Signer(gateway, minutes=-2).url("GET", path, 60)).error == (403, "AccessDenied")
    assert fetch(gateway, Signer(gateway, minutes=60).url("GET", path)).status == 403
    v2 = Bucket(gateway.client(signature_version="s3"), bucket.name)
    assert fetch(gateway, url(v2, "get_object", seconds=-60)).error == (403, "AccessDenied")


def test_the_payload_header_needs_no_signature(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    target = signer.url("PUT", f"/{bucket.name}/k")
    assert fetch(gateway, target, "PUT", b"data", {"x-amz-content-sha256": UNSIGNED}).status == 200


def test_the_checksum_of_an_empty_body_is_ignored(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    # The JavaScript SDK signs the CRC32 of an empty body into its URLs.
    query = "x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32&x-id=PutObject"
    assert fetch(gateway, signer.url("PUT", f"/{bucket.name}/k?{query}"), "PUT", b"data").status == 200
    assert bucket.read("k") == b"data"


def test_any_other_checksum_in_the_query_is_verified(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    target = signer.url("PUT", f"/{bucket.name}/k?x-amz-checksum-crc32=NhCmhg%3D%3D")
    assert fetch(gateway, target, "PUT", b"hello").status == 200
    assert fetch(gateway, target, "PUT", b"other").status == 400
    assert bucket.read("k") == b"hello"


def test_a_file_name_keeps_its_letters(gateway: Gateway, presigning: Bucket, bucket: Bucket) -> None:
    bucket.put("k", b"data")
    disposition = 'attachment; filename="ü b.txt"'
    response = fetch(gateway, url(presigning, "get_object", ResponseContentDisposition=disposition))
    assert response.headers["content-disposition"].encode("latin-1").decode() == disposition
