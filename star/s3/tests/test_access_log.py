"""Tests of what the access log and the ordinary log say about requests."""

from __future__ import annotations

import base64
import json
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote
from urllib.request import Request, urlopen

import pytest
from buckets import Bucket, tag_set
from checks import MIB, data, from_now, outcome
from forms import form, signed_fields
from gateway import ADMIN, Gateway, Key, single
from logs import Json, read_lines
from policies import ask_sts, set_policy, statement, temporary_key
from raw_http import Connection, Response, fetch, send
from signer import Signer
from times import TIMEOUT, wait_until

LOG = "access.log"
HOSTILE = 'a"\\\n\r\x1b[2J\x7f\x85\u2028\u2029\u202e{"status":200}é'


@pytest.fixture(scope="module")
def logged(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    """A gateway with an access log, in a directory of its own."""
    flags = ["--set", "admin.listen=127.0.0.1:0"]
    with single(tmp_path_factory.mktemp("logged"), *flags, STAR_S3_ACCESS_LOG=LOG) as started:
        yield started


def find(gateway: Gateway, **fields: object) -> Json:
    """Waits for the only line that has these values."""

    def found() -> list[Json]:
        return [line for line in read_lines(gateway.directory / LOG) if fields.items() <= line.items()]

    wait_until(found)
    (line,) = found()
    return line


def line_of(gateway: Gateway, response: Response | Json) -> Json:
    headers = response.headers if isinstance(response, Response) else response["ResponseMetadata"]["HTTPHeaders"]
    return find(gateway, request_id=headers["x-amz-request-id"])


def values(line: Json, names: str) -> list[object]:
    return [line.get(name) for name in names.split()]


def test_a_line_names_the_caller_the_object_and_the_result(logged: Gateway) -> None:
    bucket = Bucket.create(logged.client()).set_versioning()
    assert fetch(logged, "/livez").status == fetch(logged, "/readyz").status == 200
    put = send(logged, Signer(logged).request("PUT", f"/{bucket.name}/a%20b", b"12345", {"user-agent": "app/1"}))
    version = put.headers["x-amz-version-id"]
    line = line_of(logged, put)
    assert from_now(minutes=-10).isoformat() < line.pop("time") < from_now(minutes=1).isoformat()
    assert line.pop("duration_ms") > 0
    assert line == {
        "request_id": put.headers["x-amz-request-id"],
        "access_key": ADMIN.id,
        "address": "127.0.0.1",
        "method": "PUT",
        "operation": "PutObject",
        "bucket": bucket.name,
        "key": "a b",
        "version_id": version,
        "status": 200,
        "bytes_in": 5,
        "bytes_out": 0,
        "user_agent": "app/1",
    }
    copy = bucket.copy_object(Key="copy", CopySource=bucket.source("a b", VersionId=version))
    posted = send(logged, form(logged, bucket, signed_fields(bucket, "${filename}")))
    anonymous = fetch(logged, f"/{bucket.name}/copy")
    unparsed = fetch(logged, f"/{bucket.name}/%FF")
    website = send(logged, Signer(logged).request("DELETE", f"/{bucket.name}?website"))
    expected = ["CopyObject", f"{bucket.name}/a b", version]
    assert values(line_of(logged, copy), "operation copy_source copy_source_version_id") == expected
    assert values(line_of(logged, posted), "operation access_key key") == ["PostObject", ADMIN.id, "photo.jpg"]
    assert values(line_of(logged, anonymous), "access_key status error") == [None, 403, "AccessDenied"]
    assert values(line_of(logged, unparsed), "address error") == ["127.0.0.1", "InvalidURI"]
    assert values(line_of(logged, website), "operation status") == ["Other", 501]
    assert not [line for line in read_lines(logged.directory / LOG) if line.get("bucket") in ("livez", "readyz")]
    assert (logged.directory / LOG).stat().st_mode & 0o777 == 0o600


def test_a_batch_of_deletes_names_each_result_and_the_issuer(logged: Gateway) -> None:
    bucket = Bucket.create(logged.client()).set_versioning()
    key = temporary_key(logged, ADMIN, statement("Allow", "DeleteObject", f"{bucket.name}/own/*", principal=None))
    objects = [{"Key": "own/z"}, {"Key": "other", "VersionId": "null"}]
    answer = Bucket(logged.client(key), bucket.name).delete_objects(Delete={"Objects": objects, "Quiet": True})
    assert values(find(logged, issued_key=key.id), "operation access_key") == ["AssumeRole", ADMIN.id]
    line = line_of(logged, answer)
    assert values(line, "access_key issuer") == [key.id, ADMIN.id]
    assert line["objects"] == [
        {"key": "own/z", "result": "Deleted", "delete_marker_id": bucket.markers()[0]},
        {"key": "other", "version_id": "null", "result": "AccessDenied"},
    ]


def test_a_delete_in_the_console_is_in_both_logs(logged: Gateway) -> None:
    bucket = Bucket.create(logged.client())
    console = logged.ready["console"]
    headers = {"x-star-key": base64.b64encode(f"{ADMIN.id}:{ADMIN.secret}".encode()).decode(), "x-star-console": "1"}
    urlopen(Request(f"{console}/api/s3?bucket={bucket.name}", None, headers, method="DELETE"), timeout=TIMEOUT).close()
    line = find(logged, bucket=bucket.name, operation="DeleteBucket")
    assert values(line, "access_key address status") == [ADMIN.id, "127.0.0.1", 204]
    event = f'access_key="{ADMIN.id}" address=127.0.0.1 operation="DeleteBucket" bucket="{bucket.name}"'
    wait_until(lambda: event in next(logged.directory.glob("test-*.log")).read_text())


def check_no_secret_is_logged(gateway: Gateway) -> None:
    bucket = Bucket.create(gateway.client())
    path = f"/{bucket.name}/k"
    swapped = Key(ADMIN.secret, ADMIN.id)
    wrong = Key(ADMIN.id, "wrong")
    temporary = temporary_key(gateway, ADMIN, seconds=1)
    wait_until(lambda: send(gateway, Signer(gateway, temporary).request("GET", "/")).error == (400, "ExpiredToken"))
    url = Signer(gateway).url("PUT", path)
    fields = signed_fields(Bucket(gateway.client(wrong), bucket.name), "k")
    expected = [
        (send(gateway, Signer(gateway, swapped).request("GET", path)), None, "InvalidAccessKeyId"),
        (send(gateway, Signer(gateway, swapped, minutes=60).request_v2("GET", path)), None, "RequestTimeTooSkewed"),
        (send(gateway, Signer(gateway, wrong).request_v2("GET", path)), ADMIN.id, "SignatureDoesNotMatch"),
        (send(gateway, Signer(gateway, temporary).request("GET", path)), temporary.id, "ExpiredToken"),
        (send(gateway, form(gateway, bucket, fields)), ADMIN.id, "SignatureDoesNotMatch"),
        (ask_sts(gateway, wrong), ADMIN.id, "SignatureDoesNotMatch"),
        (fetch(gateway, url, "DELETE"), ADMIN.id, "SignatureDoesNotMatch"),
    ]
    assert fetch(gateway, url, "PUT", b"data").status == 200
    assert fetch(gateway, quote(url), "PUT").status == fetch(gateway, url.replace("?", "&"), "PUT").status == 403
    copy = send(gateway, Signer(gateway).request("PUT", f"{path}2", headers={"x-amz-copy-source": url}))
    assert line_of(gateway, copy)["copy_source"] == f"{bucket.name}/k?…"

    text = "".join(file.read_text() for file in gateway.directory.glob("*.log"))
    for secret in (ADMIN.secret, temporary.secret, str(temporary.token), url[-64:], fields["policy"], "X-Amz-"):
        assert secret not in text, "a secret is logged"
    for response, key_id, error in expected:
        assert values(line_of(gateway, response), "access_key verified error") == [key_id, False, error]


def check_text_stays_text(gateway: Gateway) -> None:
    hostile = fetch(gateway, f"/star/{quote(HOSTILE)}", headers={"user-agent": "a\t\x85\u2028"})
    long = fetch(gateway, f"/{'b' * 5000}/{quote('é' * 2000)}", "M" * 5000, headers={"user-agent": "u" * 5000})
    assert values(line_of(gateway, hostile), "key user_agent") == [HOSTILE, "a\t\x85\u2028"]
    line = line_of(gateway, long)
    assert line["key"] == "é" * 512 + "…" and len(json.dumps(line, ensure_ascii=False)) < 2000
    assert (gateway.directory / LOG).read_bytes().decode().replace("\n", "").isprintable(), "a character is not escaped"


def test_no_secret_is_logged(logged: Gateway) -> None:
    check_no_secret_is_logged(logged)


def test_text_stays_text(logged: Gateway) -> None:
    check_text_stays_text(logged)


@pytest.mark.parametrize("bug", ["log-unknown-id", "log-unescaped-text"])
def test_a_planted_bug_is_found(tmp_path: Path, bug: str) -> None:
    check = check_no_secret_is_logged if bug == "log-unknown-id" else check_text_stays_text
    is_found = pytest.raises(AssertionError, match=r"a secret is logged|is not escaped")
    with single(tmp_path, "--access-log", LOG, STAR_PLANTED_BUG=bug) as gateway, is_found:
        check(gateway)


def test_a_download_that_breaks_off_is_no_success(logged: Gateway) -> None:
    bucket = Bucket.create(logged.client())
    size = 24 * MIB
    bucket.put("k", data(size))
    request = Signer(logged).request("GET", f"/{bucket.name}/k")
    assert values(line_of(logged, send(logged, request)), "status error bytes_out") == [200, None, size]
    with Connection(logged) as connection:
        connection.write(request.head())
        assert connection.reader.readline() == b"HTTP/1.1 200 OK\r\n"
        connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert find(logged, bucket=bucket.name, error="ConnectionClosed")["status"] == 200


def test_refusals_and_changes_are_logged_without_the_flag(tmp_path: Path) -> None:
    wrong = Key(ADMIN.id, "wrong")
    with single(tmp_path, "--set", "log.format=json") as gateway:
        bucket = Bucket.create(gateway.client(), "vault", ObjectLockEnabledForBucket=True)
        Bucket.create(gateway.client(), "star")
        set_policy(bucket, statement("Allow", "GetObject", "vault/public/*"))
        bucket.put_bucket_tagging(Tagging=tag_set(a="b"))
        version = bucket.put("k", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=from_now(days=1))["VersionId"]
        assert outcome(bucket.delete_bucket) == "BucketNotEmpty"
        assert outcome(lambda: bucket.delete("k", VersionId=version)) == "AccessDenied"
        bucket.delete("k", VersionId=version, BypassGovernanceRetention=True)
        bucket.delete_bucket()
        assert fetch(gateway, "/star/anonymous").status == 403
        for number in range(200):
            assert send(gateway, Signer(gateway, wrong).request("GET", f"/bucket-{number // 2}/k")).status == 403
        assert send(gateway, Signer(gateway, Key("unknown", "x")).request("GET", "/star")).status == 403
    (log,) = tmp_path.glob("*.log")
    events = [line for line in read_lines(log) if line["target"] == "star_s3::access_log::audit"]
    assert [values(line, "message operation") for line in events[:6]] == [
        ["changed a bucket", "CreateBucket"],
        ["changed a bucket", "PutBucketPolicy"],
        ["changed a bucket", "PutBucketTagging"],
        ["denied a request", "DeleteObject"],
        ["bypassed governance retention", "DeleteObject"],
        ["changed a bucket", "DeleteBucket"],
    ]
    assert all(values(line, "access_key address bucket") == [ADMIN.id, "127.0.0.1", "vault"] for line in events[:6])
    assert values(events[6], "message access_key error") == ["refused an access key", ADMIN.id, "SignatureDoesNotMatch"]

    # The flood is bounded and counted, and hides no other client.
    assert len(events) < 70 and any("only counted" in line["message"] for line in events)
    assert [line.get("access_key") for line in events if line.get("error") == "InvalidAccessKeyId"] == [None]
    assert [line["total"] for line in events if "since the start" in line["message"]] == [202]
