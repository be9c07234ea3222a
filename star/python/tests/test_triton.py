"""Tests of models on a real Triton that read arrays from the store. `scripts/python.sh` sets `STAR_TEST_TRITON`."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import onnx
import pytest
from conftest import STAR, Cluster
from ports import free_ports
from times import TIMEOUT

import starstore
from starstore import models

HOME = Path(os.environ.get("STAR_TEST_TRITON", "none"))
EXAMPLES = Path(__file__).parents[3] / "examples" / "models"

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not HOME.exists(), reason="Triton is not installed, or its Python is too old"),
]


@dataclass
class Triton:
    """A Triton whose models come from a cluster."""

    address: str
    process: subprocess.Popen[bytes]
    cluster: Cluster

    def model(self, *arguments: str, triton: bool = True) -> subprocess.CompletedProcess[str]:
        """Calls `star model`."""
        options = ["--connect", ",".join(self.cluster.addresses), "--timeout", "60s"]
        options += ["--triton", self.address] if triton else []
        return subprocess.run([STAR, "model", *arguments, *options], capture_output=True, text=True, timeout=TIMEOUT)

    def load(self, name: str, path: Path) -> None:
        """Pushes and loads a model."""
        for done in (self.model("push", name, str(path), triton=False), self.model("load", name)):
            assert done.returncode == 0, done.stderr

    def infer(self, name: str, *inputs: str) -> list[object]:
        """Runs a model, and returns the data of its first output."""
        done = self.model("infer", name, *inputs, "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)["outputs"][0]["data"]  # type: ignore[no-any-return]

    def private_bytes(self, model: str) -> list[int]:
        """Returns the size of the private memory of each instance of a model."""
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            try:
                is_child = int((process / "stat").read_text().rsplit(")", 1)[1].split()[1]) == self.process.pid
                # Triton passes the instance name on the command line.
                if is_child and f"{model}_0_" in (process / "cmdline").read_text():
                    lines = (process / "smaps_rollup").read_text().splitlines()
                    found.append(sum(int(line.split()[1]) << 10 for line in lines if line.startswith("Anonymous:")))
            except (FileNotFoundError, ProcessLookupError):
                continue  # The process has just exited.
        return found


@pytest.fixture(scope="module")
def triton(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Triton]:
    port, directory, server = free_ports(1), tmp_path_factory.mktemp("triton"), HOME / "server"
    options = [f"--model-repository={directory}", f"--backend-directory={server}/backends"]
    options += ["--model-control-mode=explicit", "--allow-grpc=false", "--allow-metrics=false"]
    options += ["--http-address=127.0.0.1", f"--http-port={port}"]
    environment = {**os.environ, "PATH": f"{HOME}/bin:{os.environ['PATH']}"}
    with (directory / "log").open("w") as log:
        process = subprocess.Popen([server / "bin/tritonserver", *options], env=environment, stdout=log, stderr=log)
    triton = Triton(f"127.0.0.1:{port}", process, cluster)
    try:
        for _ in range(600):
            if "is not loaded" in triton.model("infer", "none").stderr:
                break
            time.sleep(0.1)
        else:
            pytest.fail("Triton did not start: " + (directory / "log").read_text())
        yield triton
    finally:
        process.terminate()
        process.wait()


def test_an_onnx_model_takes_keys(triton: Triton, store: starstore.Client) -> None:
    triton.load("xor", EXAMPLES / "xor.onnx")
    store.set_array("xor/in", np.array([[0, 1], [1, 1]], np.float32))
    assert triton.infer("xor", "x=star:xor/in") == triton.infer("xor", "x=[[0,1],[1,1]]") == [[1.0], [0.0]]
    store["xor/text"] = b"[[0,1]]"
    store.set_array("xor/doubles", np.zeros((1, 2)))
    store.set_array("xor/wide", np.zeros((1, 3), np.float32))
    for inputs, wanted in [
        (["x=star:xor/none"], "no object 'xor/none' for input 'x' in the store of 127.0.0.1:"),
        (["x=star:xor/text"], "'xor/text' for input 'x' is not an array: write it with set_array()"),
        (["x=star:xor/doubles"], "input 'x' is float32, and the array 'xor/doubles' is float64"),
        (["x=star:xor/wide"], "input 'x' has the shape [-1, 2], and the array 'xor/wide' has [1, 3]"),
        ([], "input 'x' is missing"),
    ]:
        refused = triton.model("infer", "xor", *inputs)
        assert refused.returncode == 1 and wanted in refused.stderr, refused.stderr


def test_scalars_and_external_data_from_python(triton: Triton, store: starstore.Client, tmp_path: Path) -> None:
    def tensor(name: str, shape: list[int]) -> onnx.ValueInfoProto:
        return helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, shape)

    helper, path = onnx.helper, tmp_path / "m.onnx"
    nodes = [helper.make_node("MatMul", ["x", "w"], ["sum"]), helper.make_node("Mul", ["sum", "k"], ["y"])]
    weights = onnx.numpy_helper.from_array(np.ones(1000, np.float32), "w")
    graph = helper.make_graph(nodes, "m", [tensor("x", [1000]), tensor("k", [])], [tensor("y", [])], [weights])
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    onnx.save(model, path, save_as_external_data=True, location="weights.bin")
    assert models.push(store, "scalars", path) > 0
    models.load(store, "scalars", triton=triton.address)

    x, k = np.full(1000, 2, np.float32), np.float32(3)
    assert models.infer(store, "scalars", {"x": x, "k": k}, triton=triton.address)["y"].tolist() == [6000]
    store.set_array("scalars/k", np.array(0.5, np.float32))
    outputs = models.infer(store, "scalars", {"x": x}, keys={"k": "scalars/k"}, triton=triton.address)
    assert outputs["y"].tolist() == [1000]
    with pytest.raises(starstore.ModelError, match="astype"):
        models.infer(store, "scalars", {"x": x, "k": 3.0}, triton=triton.address)
    models.unload(store, "scalars", triton=triton.address)
    (tmp_path / "weights.bin").unlink()
    with pytest.raises(starstore.ModelError, match="weights.bin, which is missing"):
        models.push(store, "scalars", path)


def test_a_batched_model_takes_keys_of_strings(triton: Triton, store: starstore.Client, tmp_path: Path) -> None:
    (tmp_path / "1").mkdir()
    (tmp_path / "config.pbtxt").write_text(
        """backend: "python" max_batch_size: 8
        input [ { name: "x" data_type: TYPE_STRING dims: 2 optional: true } ]
        input [ { name: "star:x" data_type: TYPE_STRING dims: 1 optional: true } ]
        output { name: "y" data_type: TYPE_STRING dims: 2 }"""
    )
    (tmp_path / "1" / "model.py").write_text(
        """import triton_python_backend_utils as pb
from starstore import triton

class TritonPythonModel:
    def initialize(self, args):
        self.inputs = triton.Inputs(args)

    def execute(self, requests):
        return [pb.InferenceResponse([pb.Tensor("y", self.inputs.get(request, "x"))]) for request in requests]
"""
    )
    triton.load("echo", tmp_path)
    for kind in ("U", "S"):
        store.set_array("echo/in", np.array([["a", "bc"]], kind))
        assert triton.infer("echo", "x=star:echo/in") == triton.infer("echo", 'x=[["a","bc"]]') == [["a", "bc"]]


def test_instances_of_a_model_share_its_weights_in_the_store(triton: Triton, store: starstore.Client) -> None:
    weights = np.ones((4096, 3840), np.float32)
    store.set_array("linear/weights", weights)
    triton.load("linear", EXAMPLES / "linear")
    store.set_array("linear/in", np.ones((1, 4096), np.float32))
    by_key, by_data = triton.infer("linear", "x=star:linear/in"), triton.infer("linear", f"x={[[1] * 4096]}")
    assert by_key == by_data == [[4096.0] * 3840]
    refused = triton.model("infer", "linear", "x=star:linear/none").stderr
    assert "no object 'linear/none' for input 'x'" in refused and "hint" not in refused, refused
    processes = triton.private_bytes("linear")
    assert len(processes) == 2
    assert max(processes) < weights.nbytes, "a process has a copy of the weights"
