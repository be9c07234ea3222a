#!/usr/bin/env python3
"""Measures requests to a model in Triton: with an array as data, and with its key in the store.

Usage: .star/triton/bin/python3 scripts/measure-triton.py [STAR [TRITON]], after `star up` and `make triton`.
STAR is 127.0.0.1:7000 and TRITON 127.0.0.1:8000 by default.
"""

from __future__ import annotations

import base64
import json
import statistics
import sys
import time
from http.client import HTTPConnection

import numpy as np
import starstore

REQUESTS = 31
SIZES = {"100 B": 100, "1 MiB": 1 << 20, "16 MiB": 16 << 20}
#: A model that returns the last element of its input.
MODEL = """import triton_python_backend_utils as pb
from starstore import triton

class TritonPythonModel:
    def initialize(self, args):
        self.inputs = triton.Inputs(args)

    def execute(self, requests):
        return [pb.InferenceResponse([pb.Tensor("y", self.inputs.get(request, "x")[-1:])]) for request in requests]
"""


def post(triton: HTTPConnection, path: str, body: bytes, headers: dict[str, str]) -> bytes:
    """Sends a request, and returns the response body."""
    triton.request("POST", f"/v2/{path}", body, headers)
    response = triton.getresponse()
    answer = response.read()
    if response.status != 200:
        sys.exit(f"Triton rejected {path}: {answer.decode()}")
    return answer


def load(triton: HTTPConnection, star: str) -> None:
    """Loads the model."""
    config = {
        "backend": "python",
        "input": [
            {"name": "x", "data_type": "TYPE_FP32", "dims": [-1], "optional": True},
            {"name": "star:x", "data_type": "TYPE_STRING", "dims": [1], "optional": True},
        ],
        "output": [{"name": "y", "data_type": "TYPE_FP32", "dims": [1]}],
        "parameters": {"star_servers": {"string_value": star}},
    }
    file = base64.b64encode(MODEL.encode()).decode()
    body = {"parameters": {"config": json.dumps(config), "file:1/model.py": file}}
    post(triton, "repository/models/measured/load", json.dumps(body).encode(), {})


def measure(triton: HTTPConnection, name: str, datatype: str, count: int, data: bytes) -> str:
    """Runs the model repeatedly, and returns the median and minimum latency in milliseconds."""
    tensor = {"name": name, "datatype": datatype, "shape": [count], "parameters": {"binary_data_size": len(data)}}
    head = json.dumps({"inputs": [tensor]}).encode()
    times = []
    for _ in range(REQUESTS):
        began = time.perf_counter()
        answer = post(triton, "models/measured/infer", head + data, {"Inference-Header-Content-Length": str(len(head))})
        times.append((time.perf_counter() - began) * 1000)
        assert json.loads(answer)["outputs"][0]["data"] == [7.0]
    return f"{statistics.median(times):.2f} ({min(times):.2f})"


def main() -> None:
    """Prints a table."""
    star = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7000"
    address = sys.argv[2] if len(sys.argv) > 2 else "127.0.0.1:8000"
    store, triton = starstore.connect(star), HTTPConnection(address)
    load(triton, star)
    print(f"| ms, median of {REQUESTS} requests (minimum) | {' | '.join(SIZES)} |\n| --- |{' ---: |' * len(SIZES)}")
    rows: dict[str, list[str]] = {"the array's data": [], "**the array's key**": []}
    for size in SIZES.values():
        array = np.full(size // 4, 7, np.float32)
        store.set_array("measured", array)
        key = b"measured"
        by_data = measure(triton, "x", "FP32", len(array), array.tobytes())
        by_key = measure(triton, "star:x", "BYTES", 1, len(key).to_bytes(4, "little") + key)
        for row, cell in zip(rows.values(), (by_data, by_key)):
            row.append(cell)
    for name, cells in rows.items():
        print(f"| {name} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
