"""Tests that a real Triton loads its models from a bucket. `scripts/python.sh` sets `STAR_TEST_TRITON`."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from buckets import Bucket
from gateway import Gateway
from ports import free_ports
from times import TIMEOUT, wait_until

HOME = Path(os.environ.get("STAR_TEST_TRITON", "none"))
EXAMPLES = Path(__file__).parents[3] / "examples" / "models"

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not HOME.exists(), reason="Triton is not installed, or its Python is too old"),
]


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_a_bucket_is_a_model_repository(gateway: Gateway, bucket: Bucket, tmp_path: Path) -> None:
    for name in ("sum/config.pbtxt", "sum/1/model.py"):
        bucket.put(f"models/{name}", (EXAMPLES / name).read_bytes())
    key = gateway.add_key("--read", f"{bucket.name}/models/")
    environment = {**key.environment(), "PATH": f"{HOME}/bin:{os.environ['PATH']}"}
    port = free_ports(1)
    server = HOME / "server"
    log = tmp_path / "log"
    options = [f"--model-repository=s3://{gateway.endpoint}/{bucket.name}/models"]
    options += [f"--backend-directory={server}/backends", "--allow-grpc=false", "--allow-metrics=false"]
    options += ["--http-address=127.0.0.1", f"--http-port={port}"]
    with log.open("w") as output:
        triton = subprocess.Popen(
            [server / "bin/tritonserver", *options], env=environment, stdout=output, stderr=output
        )
    try:
        wait_until(lambda: triton.poll() is not None or listens(port))
        assert triton.poll() is None, log.read_text()
        inputs = [{"name": "x", "datatype": "FP32", "shape": [2, 2], "data": [1, 2, 3, 4]}]
        with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as connection:
            connection.request("POST", "/v2/models/sum/infer", json.dumps({"inputs": inputs}))
            assert json.load(connection.getresponse())["outputs"][0]["data"] == [3, 7]
    finally:
        triton.terminate()
        triton.wait()
