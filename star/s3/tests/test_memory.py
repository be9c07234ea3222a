"""Tests that large bodies pass through the gateway, and do not collect in its memory."""

from __future__ import annotations

import hashlib

import pytest
from buckets import Bucket
from checks import MIB, data
from forms import form, signed_fields
from gateway import Gateway
from memory_limit import heap_bytes
from raw_http import Connection
from signer import SIGNED_CHUNKS, Signer, sha256

SIZE = 128 * MIB


@pytest.mark.parametrize("kind", ["chunk", "form"])
def test_a_large_body_is_streamed(gateway: Gateway, bucket: Bucket, kind: str) -> None:
    body = data(MIB) * (SIZE // MIB)
    # This process has no server, and no free memory from earlier requests.
    with gateway.another() as fresh, Connection(fresh) as connection:
        if kind == "chunk":
            request = Signer(fresh).chunked(f"/{bucket.name}/k", [body], SIGNED_CHUNKS)
        else:
            request = form(fresh, bucket, signed_fields(bucket, "k"), body)
        limit = heap_bytes(fresh.pid) + SIZE // 2
        connection.write(request.head())
        for start in range(0, SIZE, MIB):
            connection.write(request.body[start : start + MIB])
            assert heap_bytes(fresh.pid) < limit
        assert bucket.keys() == []
        connection.write(request.body[SIZE:])
        assert connection.response().status in (200, 204)

        received = hashlib.sha256()
        for piece in fresh.client().get_object(Bucket=bucket.name, Key="k")["Body"].iter_chunks(MIB):
            received.update(piece)
            assert heap_bytes(fresh.pid) < limit
        assert received.hexdigest() == sha256(body)
    bucket.delete("k")
