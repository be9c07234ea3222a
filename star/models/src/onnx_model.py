"""Runs an ONNX model in Triton's python backend. Written by `star model push`."""

from __future__ import annotations

import os
import re

import numpy as np
import onnxruntime
import triton_python_backend_utils as pb

try:
    from starstore import triton
except ImportError:  # Requests then have data only, and no keys.
    triton = None  # type: ignore[assignment]

MODEL = os.path.join(os.path.dirname(os.path.abspath(__file__)), "model.onnx")


def open_model(path: str, level: onnxruntime.GraphOptimizationLevel) -> onnxruntime.InferenceSession:
    options = onnxruntime.SessionOptions()
    options.graph_optimization_level = level
    # Idle threads must not take the processors from other models.
    options.add_session_config_entry("session.intra_op.allow_spinning", "0")
    return onnxruntime.InferenceSession(path, options, providers=onnxruntime.get_available_providers())


def triton_type(model_type: str) -> str:
    names = {"float": "FP32", "double": "FP64", "float16": "FP16", "string": "STRING", "bool": "BOOL"}
    # str.removeprefix would need Python 3.9.
    name = re.sub(r"^tensor\(|\)$", "", model_type)
    return "TYPE_" + names.get(name, name.upper())


def describe(tensor: onnxruntime.NodeArg) -> dict[str, str | list[int]]:
    # Triton has no scalars, so they have one element.
    dims = [size if isinstance(size, int) else -1 for size in tensor.shape] or [1]
    return {"name": tensor.name, "data_type": triton_type(tensor.type), "dims": dims}


class TritonPythonModel:
    @staticmethod
    def auto_complete_config(config: pb.ModelConfig) -> pb.ModelConfig:
        model = open_model(MODEL, onnxruntime.GraphOptimizationLevel.ORT_DISABLE_ALL)
        config.set_max_batch_size(0)
        for tensor in model.get_inputs():
            about = describe(tensor)
            for one in triton.with_key(about) if triton else [about]:
                config.add_input(one)
        for tensor in model.get_outputs():
            config.add_output(describe(tensor))
        return config

    def initialize(self, args: dict[str, str]) -> None:
        self.model = open_model(MODEL, onnxruntime.GraphOptimizationLevel.ORT_ENABLE_ALL)
        self.inputs = {tensor.name: tensor.type for tensor in self.model.get_inputs()}
        self.scalars = {tensor.name for tensor in self.model.get_inputs() if not tensor.shape}
        self.outputs = [tensor.name for tensor in self.model.get_outputs()]
        self.sent = triton.Inputs(args) if triton else None

    def execute(self, requests: list[pb.InferenceRequest]) -> list[pb.InferenceResponse]:
        return [self.answer(request) for request in requests]

    def answer(self, request: pb.InferenceRequest) -> pb.InferenceResponse:
        wanted = [name for name in self.outputs if name in request.requested_output_names()]
        try:
            inputs = {name: self.input(request, name) for name in self.inputs}
            outputs = self.model.run(wanted, inputs)
        except Exception as error:
            return pb.InferenceResponse([], pb.TritonError(str(error)))
        return pb.InferenceResponse([pb.Tensor(name, np.atleast_1d(one)) for name, one in zip(wanted, outputs)])

    def input(self, request: pb.InferenceRequest, name: str) -> np.ndarray:
        sent = self.sent.get(request, name) if self.sent else pb.get_input_tensor_by_name(request, name).as_numpy()
        if self.inputs[name] == "tensor(string)":
            sent = np.char.decode(sent.astype(bytes), "utf-8").astype(object)
        return sent.reshape(()) if name in self.scalars else sent
