"""Builds an ONNX model of one dense layer with random weights, for tests that need a model of a given size."""

from __future__ import annotations

import numpy as np
from onnx import TensorProto, helper, numpy_helper


def dense_onnx_model(megabytes: int) -> bytes:
    weights = np.random.default_rng(1).random((250 * megabytes, 1000), dtype=np.float32)
    value_infos = [
        helper.make_tensor_value_info(name, TensorProto.FLOAT, ["batch", size])
        for name, size in zip("xy", weights.shape, strict=True)
    ]
    graph = helper.make_graph(
        [helper.make_node("MatMul", ["x", "w"], ["y"])],
        "dense",
        value_infos[:1],
        value_infos[1:],
        [numpy_helper.from_array(weights, "w")],
    )
    return helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 17)]).SerializeToString()
