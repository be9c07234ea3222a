"""Tests of a gateway with a certificate."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from botocore.exceptions import SSLError
from buckets import Bucket
from checks import MIB, data, etag
from gateway import run, single
from raw_http import Connection
from signer import Signer


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed")
def test_https(tmp_path: Path) -> None:
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt"
    run([*command.split(), "-subj", "/CN=test", "-addext", "subjectAltName=IP:127.0.0.1"], tmp_path, dict(os.environ))
    with single(tmp_path, "--tls-cert", "tls.crt", "--tls-key", "tls.key", "--bucket", "first") as gateway:
        assert gateway.endpoint.startswith("https://")
        with pytest.raises(SSLError):
            gateway.client().list_buckets()
        with Connection(gateway) as plain:
            plain.write(Signer(gateway).request("GET", "/").head())
            assert b"first" not in plain.read_to_end()
        bucket = Bucket(gateway.client(verify=str(tmp_path / "tls.crt")), "first")
        # A connection without a handshake must not block the others.
        with Connection(gateway):
            # With TLS, boto3 sends unsigned chunks and a trailer.
            for body in (b"", b"data", data(5 * MIB)):
                assert bucket.put("k", body)["ETag"] == etag(bucket.read("k")) == etag(body)
            bucket.put_parts("k", b"part")
            assert bucket.read("k") == b"part"
