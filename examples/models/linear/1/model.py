"""An example model for Triton's Python backend: multiplies its input by weights that it reads from the store."""

from __future__ import annotations

import triton_python_backend_utils as pb
from starstore import triton


class TritonPythonModel:
    def initialize(self, args: dict[str, str]) -> None:
        self.inputs = triton.Inputs(args)
        self.weights = triton.connect(args).get_array("linear/weights")

    def execute(self, requests: list[pb.InferenceRequest]) -> list[pb.InferenceResponse]:
        return [self.answer(request) for request in requests]

    def answer(self, request: pb.InferenceRequest) -> pb.InferenceResponse:
        x = self.inputs.get(request, "x")
        return pb.InferenceResponse([pb.Tensor("y", x @ self.weights)])
