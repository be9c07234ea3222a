"""MinIO's listen call, which `mc watch` uses."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPResponse, IncompleteRead
from pathlib import Path

import pytest
from buckets import Bucket
from gateway import ADMIN, Gateway, Key, single, unique_name
from policies import Json, set_ownership, set_policy, statement, temporary_key
from raw_http import fetch, send
from signer import Signer
from times import TIMEOUT, wait_until

CREATED = "events=s3%3AObjectCreated%3A%2A"
#: What `mc watch` sends.
LIKE_MC = f"{CREATED}&events=s3%3AObjectRemoved%3A%2A&events=s3%3AObjectAccessed%3A%2A&ping=1&prefix=&suffix="
PUT = "s3:ObjectCreated:Put"


class Stream:
    def __init__(self, response: HTTPResponse) -> None:
        self.response = response
        self.buffer = b""

    def line(self) -> list[Json]:
        """Returns the records of the next line; none for a ping."""
        while b"\n" not in self.buffer:
            chunk = self.response.read1()
            assert chunk, "a complete response would make a client reconnect silently"
            self.buffer += chunk
        line, _, self.buffer = self.buffer.partition(b"\n")
        return list(json.loads(line)["Records"] or [])

    def records(self) -> Iterator[Json]:
        deadline = time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            yield from self.line()
        pytest.fail("only pings have arrived")

    def event(self) -> tuple[str, str]:
        record = next(self.records())
        return record["eventName"], record["s3"]["object"]["key"]

    def assert_cut(self) -> None:
        """Asserts that the connection is cut before any further event."""
        with pytest.raises((IncompleteRead, ConnectionError)):
            self.event()


@contextmanager
def listen(gateway: Gateway, bucket: Bucket, key: Key | None = ADMIN, query: str = LIKE_MC) -> Iterator[Stream]:
    target = f"/{bucket.name}/?{query}"
    with closing(HTTPConnection(gateway.host, timeout=TIMEOUT)) as connection:
        connection.request("GET", target, headers=Signer(gateway, key).request("GET", target).headers if key else {})
        with connection.getresponse() as response:
            assert response.status == 200, response.read()
            stream = Stream(response)
            assert stream.line() == []
            yield stream


def test_each_change_has_one_event(gateway: Gateway, any_bucket: Bucket) -> None:
    any_bucket.put("before")
    with listen(gateway, any_bucket) as stream:
        written = any_bucket.put("a b+ü", b"12345")
        record = next(stream.records())
        assert (record["eventName"], record["s3"]["bucket"]["name"]) == (PUT, any_bucket.name)
        found = record["s3"]["object"]
        assert (found["key"], found["size"], f'"{found["eTag"]}"') == ("a b+ü", 5, written["ETag"])
        assert found.get("versionId") == written.get("VersionId")
        any_bucket.delete("a b+ü")
        name = "DeleteMarkerCreated" if "VersionId" in written else "Delete"
        assert stream.event() == (f"s3:ObjectRemoved:{name}", "a b+ü")
        assert stream.line() == []


def test_the_filters(gateway: Gateway, any_bucket: Bucket) -> None:
    any_bucket.put("in/1.jpg")
    with listen(gateway, any_bucket, query=f"{CREATED}&prefix=in%2F&suffix=.jpg&ping=1") as stream:
        any_bucket.delete("in/1.jpg")
        for key in ("out/2.jpg", "in/3.png", "in/4.jpg"):
            any_bucket.put(key)
        assert stream.event() == (PUT, "in/4.jpg")
        assert stream.line() == []


def test_invalid_requests(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    invalid = ["events=", "events=s3%3AObjectCreated", "&".join([CREATED] * 65)]
    invalid += [f"{CREATED}&{rest}" for rest in ("ping=0", "ping=x", "suffix=a&suffix=b", "acl")]
    for query in invalid:
        assert send(gateway, signer.request("GET", f"/{bucket.name}?{query}")).error == (400, "InvalidArgument"), query
    assert send(gateway, signer.request("GET", f"/{bucket.name}?{CREATED}&prefix={'k' * 1025}")).status == 400
    assert send(gateway, signer.request("GET", f"/{unique_name()}?{CREATED}")).error == (404, "NoSuchBucket")


def test_the_signature_of_mc_is_accepted(gateway: Gateway, signer: Signer) -> None:
    signer.sorts_values = False
    assert send(gateway, signer.request("GET", f"/{unique_name()}/?{LIKE_MC}")).error == (404, "NoSuchBucket")


def test_a_key_sees_only_what_it_may_read(gateway: Gateway, bucket: Bucket) -> None:
    key = gateway.add_key("--read", f"{bucket.name}/own/")
    unlisted = {"StringLike": {"s3:prefix": "own/unlisted*"}}
    set_policy(
        bucket,
        statement("Deny", "GetObject", f"{bucket.name}/own/denied"),
        statement("Deny", "ListBucket", bucket.name, Condition=unlisted),
    )
    with listen(gateway, bucket, key) as stream:
        for name in ("other", "own/denied", "own/unlisted", "own/k"):
            bucket.put(name)
        assert stream.event() == (PUT, "own/k")
        assert stream.line() == []


def test_only_a_policy_lets_anybody_listen(gateway: Gateway, bucket: Bucket) -> None:
    set_ownership(bucket)
    bucket.put_bucket_acl(ACL="public-read")
    reads = statement("Allow", "GetObject", f"{bucket.name}/public/*")
    set_policy(bucket, reads, statement("Allow", "ListBucket", bucket.name))
    assert fetch(gateway, f"/{bucket.name}?{CREATED}").status == 403
    set_policy(bucket, reads, statement("Allow", "ListenBucketNotification", bucket.name))
    with listen(gateway, bucket, None) as stream:
        bucket.put("private")
        bucket.put("public/k")
        assert stream.event() == (PUT, "public/k")
        set_policy(bucket, reads)
        bucket.put("public/later")
        stream.assert_cut()


def test_a_url_for_a_listing_does_not_listen(gateway: Gateway, presigning: Bucket) -> None:
    url = presigning.s3.generate_presigned_url("list_objects", {"Bucket": presigning.name})
    for added in (CREATED, "intelligent-tiering"):
        assert fetch(gateway, f"{url}&{added}").error == (403, "SignatureDoesNotMatch")


def test_a_stream_ends_with_its_key(gateway: Gateway, bucket: Bucket) -> None:
    name = unique_name()
    key = gateway.add_key("--read", bucket.name, name=name)
    with listen(gateway, bucket, key) as own, listen(gateway, bucket, temporary_key(gateway, key)) as temporary:
        bucket.put("k")
        assert own.event() == temporary.event() == (PUT, "k")
        gateway.star("keys", "revoke", name)
        wait_until(lambda: send(gateway, Signer(gateway, key).request("GET", f"/{bucket.name}")).status == 403)
        bucket.put("later")
        own.assert_cut()
        temporary.assert_cut()


def test_a_stream_ends_with_its_bucket_or_its_gateway(gateway: Gateway, bucket: Bucket) -> None:
    with ExitStack() as stack:
        with gateway.another() as second:
            stream = stack.enter_context(listen(second, bucket))
        stream.assert_cut()
    with listen(gateway, bucket) as stream:
        bucket.delete_bucket()
        stream.assert_cut()


@pytest.mark.extended
def test_listeners_are_bounded(tmp_path: Path) -> None:
    with single(tmp_path) as gateway:
        bucket = Bucket.create(gateway.client())
        set_policy(bucket, statement("Allow", "ListenBucketNotification", bucket.name))
        target = f"/{bucket.name}?{CREATED}"
        with ExitStack() as stack:
            for _ in range(32):
                stack.enter_context(listen(gateway, bucket, None))
            assert fetch(gateway, target).error == (503, "SlowDown")
            streams = [stack.enter_context(listen(gateway, bucket)) for _ in range(96)]
            assert send(gateway, Signer(gateway).request("GET", target)).error == (503, "SlowDown")
            bucket.put("k")
            assert {stream.event() for stream in streams} == {(PUT, "k")}

        def is_admitted() -> bool:
            with closing(HTTPConnection(gateway.host, timeout=TIMEOUT)) as connection:
                connection.request("GET", target)
                with connection.getresponse() as response:
                    return response.status == 200

        wait_until(is_admitted)
