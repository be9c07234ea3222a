"""Tests of `Expect`, of keep-alive and of the idle timeout."""

from __future__ import annotations

import pytest
from buckets import Bucket
from checks import MIB, data
from gateway import ADMIN, Gateway, Key
from raw_http import Connection
from signer import UNSIGNED, Signer

EXPECT = {"expect": "100-continue"}


def test_continue_comes_before_the_body(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    request = signer.request("PUT", f"/{bucket.name}/k", b"data", EXPECT)
    with Connection(gateway) as connection:
        connection.write(request.head())
        assert connection.response().status == 100
        connection.write(request.body)
        assert connection.response().status == 200
        assert connection.send(signer.request("GET", request.target)).body == b"data"


@pytest.mark.parametrize("status", [200, 403, 404])
def test_an_answer_without_continue_closes_the_connection(
    gateway: Gateway, signer: Signer, bucket: Bucket, status: int
) -> None:
    request = {
        200: signer.request("PUT", f"/{bucket.name}/empty", b"", EXPECT),
        403: Signer(gateway, Key(ADMIN.id, "wrong")).request("PUT", f"/{bucket.name}/k", b"data", EXPECT),
        404: signer.request("PUT", "/absent/k", b"data", EXPECT),
    }[status]
    with Connection(gateway) as connection:
        connection.write(request.head())
        answer = connection.response()
        if answer.status == 100:
            connection.write(request.body)
            answer = connection.response()
        else:
            assert answer.headers.get("connection") == "close"
        assert answer.status == status


def test_without_expect_a_refused_body_is_read(gateway: Gateway, signer: Signer) -> None:
    with Connection(gateway) as connection:
        assert connection.send(signer.request("PUT", "/absent/k", data(MIB))).error == (404, "NoSuchBucket")
        assert connection.send(signer.request("GET", "/")).status == 200


def test_pipelined_requests_are_answered_in_order(gateway: Gateway, signer: Signer, bucket: Bucket) -> None:
    methods = ["HEAD", "PUT", "HEAD", "DELETE", "GET"]
    with Connection(gateway) as connection:
        connection.write(b"".join(signer.request(method, f"/{bucket.name}/k").head() for method in methods))
        assert [connection.response(method).status for method in methods] == [404, 200, 200, 204, 404]


def test_idle_connections_are_closed(gateway: Gateway, bucket: Bucket) -> None:
    with gateway.another("--idle-timeout", "1s") as strict:
        put = Signer(strict).request("PUT", f"/{bucket.name}/k", b"data", payload=UNSIGNED).head()
        connections = []
        # The client falls silent at once, in the headers, in the body, and after a request.
        for sent in (b"", put[:30], put + b"da", Signer(strict).request("GET", f"/{bucket.name}").head()):
            connections.append(Connection(strict))
            connections[-1].write(sent)
        for connection in connections:
            with connection:
                connection.read_to_end()
    assert bucket.keys() == []
