"""Tests of the client's address, as a policy sees it. The tests play the proxy."""

from __future__ import annotations

import base64
from pathlib import Path

from buckets import Bucket
from gateway import ADMIN, Gateway, single
from policies import set_policy, statement
from raw_http import Connection, fetch

PEER, CLIENT, OTHER, CLIENT_V6, INNER_PROXY = "127.0.0.1", "192.0.2.7", "198.51.100.9", "2001:db8::7", "10.0.0.2"
ADDRESSES = [PEER, CLIENT, OTHER, CLIENT_V6, INNER_PROXY]


def publish(bucket: Bucket) -> Bucket:
    """Stores an object for each address, which only that address may read."""
    statements = []
    for address in ADDRESSES:
        bucket.put(address)
        condition = {"IpAddress": {"aws:SourceIp": address}}
        statements.append(statement("Allow", "GetObject", f"{bucket.name}/{address}", Condition=condition))
    set_policy(bucket, *statements)
    return bucket


def seen_as(gateway: Gateway, bucket: Bucket, *lines: str) -> list[str]:
    """Returns the addresses whose objects a request with these header lines can read."""
    headers = "".join(f"{line}\r\n" for line in (f"host: {gateway.host}", *lines))
    statuses = {}
    with Connection(gateway) as connection:
        for address in ADDRESSES:
            connection.write(f"GET /{bucket.name}/{address} HTTP/1.1\r\n{headers}\r\n".encode("latin-1"))
            statuses[address] = connection.response().status
    assert set(statuses.values()) <= {200, 403}, statuses
    return [address for address, status in statuses.items() if status == 200]


def believed_headers(gateway: Gateway, bucket: Bucket) -> list[str]:
    lines = [f"x-forwarded-for: {CLIENT}", "x-forwarded-for: ?", f"forwarded: for={CLIENT}", f"x-real-ip: {CLIENT}"]
    return [line for line in lines if seen_as(gateway, bucket, line) != [PEER]]


def test_only_a_configured_proxy_is_believed(gateway: Gateway, bucket: Bucket) -> None:
    assert believed_headers(gateway, publish(bucket)) == []
    with gateway.another("--trusted-proxy", "10.0.0.0/8,127.0.0.2,::/0") as second:
        assert believed_headers(second, bucket) == []


def test_trusting_any_peer_is_found(tmp_path: Path) -> None:
    with single(tmp_path, STAR_PLANTED_BUG="trust-any-proxy") as gateway:
        assert believed_headers(gateway, publish(Bucket.create(gateway.client())))


def test_the_client_is_the_last_address_that_is_no_proxy(gateway: Gateway, bucket: Bucket) -> None:
    publish(bucket)
    with gateway.another("--trusted-proxy", PEER, "--trusted-proxy", "fd00::/8, 10.0.0.0/8") as second:
        for values, expected in [
            ([], [PEER]),
            ([CLIENT], [CLIENT]),
            ([f"{OTHER}, {CLIENT}"], [CLIENT]),
            ([f"{OTHER},{CLIENT}, fd00::1,\t{INNER_PROXY}"], [CLIENT]),
            ([OTHER, CLIENT, INNER_PROXY], [CLIENT]),
            ([f"\xfc, unknown,, {CLIENT}:4711"], [CLIENT]),
            ([f"::ffff:{CLIENT}, [::ffff:{INNER_PROXY}]:80"], [CLIENT]),
            ([CLIENT_V6], [CLIENT_V6]),
            ([f"[{CLIENT_V6}]"], [CLIENT_V6]),
            ([f"[{CLIENT_V6}]:443"], [CLIENT_V6]),
            ([f"{INNER_PROXY}, {PEER}"], [INNER_PROXY]),
            ([f"{CLIENT}, unknown"], []),
            ([f"{CLIENT}, unknown, {INNER_PROXY}"], []),
            ([CLIENT, ""], []),
        ]:
            assert seen_as(second, bucket, *(f"x-forwarded-for: {value}" for value in values)) == expected, values
        for line in (f"forwarded: for={OTHER}", f"x-real-ip: {OTHER}"):
            assert seen_as(second, bucket, line, f"x-forwarded-for: {CLIENT}") == [CLIENT]
            assert seen_as(second, bucket, line) == []


def test_the_console_passes_on_the_address_of_its_connection(gateway: Gateway, versioned: Bucket) -> None:
    versioned.put("k")
    login = base64.b64encode(f"{ADMIN.id}:{ADMIN.secret}".encode()).decode()
    headers = {"x-star-console": "1", "x-star-key": login, "x-forwarded-for": CLIENT}
    to_ms = round(versioned.listed("list_object_versions", "Versions", "LastModified")[0].timestamp() * 1000)
    targets = [("GET", "/api/s3?key=k"), ("POST", f"/api/rollback?prefix=&to_ms={to_ms}&dry_run=true")]
    with gateway.another("--set", "admin.listen=127.0.0.1:0") as second:
        console = Gateway(second.pid, second.directory, {"endpoint": second.ready["console"]})
        for allowed in (PEER, CLIENT):
            outside = {"NotIpAddress": {"aws:SourceIp": allowed}}
            set_policy(versioned, statement("Deny", "*", versioned.name, f"{versioned.name}/*", Condition=outside))
            for method, target in targets:
                answer = fetch(console, f"{target}&bucket={versioned.name}", method, headers=headers)
                assert answer.status == 200 if allowed == PEER else b"policy denies" in answer.body, answer
