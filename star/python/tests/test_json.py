"""Tests that servers apply or refuse the fields and request ids of JSON clients."""

from __future__ import annotations

import json
import socket
import struct
import time
from contextlib import nullcontext
from typing import Any

import pytest
from conftest import Cluster, running
from times import TIMEOUT

import starstore


def ask(address: str, **message: object) -> Any:  # noqa: ANN401
    """Sends a request until its response is final."""
    host, port = address.split(":")
    text = json.dumps(message).encode()
    while True:
        with socket.create_connection((host, int(port)), TIMEOUT) as link, link.makefile("rb") as responses:
            link.sendall(struct.pack(">Q", len(text)) + text)
            response = json.loads(responses.read(*struct.unpack(">Q", responses.read(8))))
        if not any(part.get("retry") for part in response.get("results", [response])):
            return response
        time.sleep(0.05)


def test_a_field_that_is_not_applied_changes_nothing(cluster: Cluster, store: starstore.Client) -> None:
    key = "fields/k"
    version = store.put(key, b"old")
    requests: list[tuple[str, dict[str, object]]] = [
        ("ttl_ms", {"type": "SET", "key": key, "value": "new", "ttl_ms": 1}),
        ("ifVersion", {"type": "PUT", "key": key, "value": "new", "ifVersion": 99}),
        ("ttl", {"type": "SET", "entries": [{"key": key, "value": "new"}, {"key": "b", "value": 1, "ttl": 1}]}),
        ("dry_run", {"type": "DELETE_PREFIX", "prefix": key, "dry_run": True}),
        ("read_only", {"type": "AUTH", "id": "a", "secret": "b", "read_only": True}),
    ]
    for name, request in requests:
        response = ask(cluster.addresses[0], **request)
        assert response["code"] == "BAD_REQUEST" and f'"{name}"' in response["message"]
    assert store[key].version == version


@pytest.mark.parametrize("has_planted_bug", [False, True])
def test_only_a_true_retry_gets_the_first_result(monkeypatch: pytest.MonkeyPatch, has_planted_bug: bool) -> None:
    if has_planted_bug:
        monkeypatch.setenv("STAR_PLANTED_BUG", "id-ignores-content")
    writes: list[tuple[dict[str, object], str | None]] = [
        ({"type": "SET", "key": "k", "value": "1"}, "1"),
        ({"type": "SET", "key": "k", "value": "2"}, "2"),
        ({"type": "DELETE", "key": "k"}, None),
        ({"type": "PUT", "key": "k", "value": "2"}, "2"),
        ({"type": "PUT", "key": "k", "value": "3", "ttl_ms": 3_600_000}, "3"),
        ({"type": "SET", "entries": [{"key": "k", "value": "4"}]}, "4"),
        ({"type": "SET", "entries": [{"key": "k", "value": "5"}]}, "5"),
    ]
    with running(2) as cluster, pytest.raises(AssertionError, match="dropped") if has_planted_bug else nullcontext():
        one, other = cluster.addresses
        first = []
        for write, value in writes:
            first.append(ask(one, request_id="same", **write))
            assert ask(other, type="GET", key="k").get("value") == value, "a write was dropped"
        assert [ask(other, request_id="same", **write) for write, _ in writes] == first
        assert ask(one, type="GET", key="k")["value"] == "5"
