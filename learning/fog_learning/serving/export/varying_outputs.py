"""Models that select by a mask, such as the boxes above a threshold, so that the values of a request decide the length of their outputs."""

from __future__ import annotations

from typing import Final

import numpy as np
from onnx import ModelProto, TensorProto, helper, inliner, numpy_helper

from fog_common.wire.serving.deployment import LENGTH_SUFFIX
from fog_learning.serving.export.graph import fed_inputs

MASKS: Final = {"NonZero": 0, "Compress": 1}
"""Operator -> its input that is a mask. It selects no more than the mask's size."""


def selecting_everything(content: bytes) -> bytes | None:
    """Return the model with masks that are true everywhere, which is its costliest case; None if it has no mask. content: is screened."""
    if not any(operator.encode() in content for operator in MASKS):
        return None
    model = ModelProto.FromString(content)
    model = inliner.inline_local_functions(model) if model.functions else model
    nodes, computed = [], {info.name for info in fed_inputs(model.graph)}
    for number, node in enumerate(model.graph.node):
        if node.op_type in MASKS and (mask := node.input[MASKS[node.op_type]]) in computed:
            shape, full = f"{mask}.shape.{number}", f"{mask}.full.{number}"
            nodes.append(helper.make_node("Shape", [mask], [shape]))
            nodes.append(helper.make_node("ConstantOfShape", [shape], [full], value=numpy_helper.from_array(np.array([True]))))
            node.input[MASKS[node.op_type]] = full
        if node.op_type not in ("Shape", "Size") and (not computed.isdisjoint(node.input) or node.op_type == "If"):
            computed.update(node.output)
        nodes.append(node)
    if len(nodes) == len(model.graph.node):
        return None
    changed = helper.make_graph(nodes, "costliest", model.graph.input, model.graph.output, model.graph.initializer)
    return bytes(helper.make_model(changed, ir_version=model.ir_version, opset_imports=model.opset_import).SerializeToString())


def add_lengths(proto: ModelProto) -> None:
    """Add NAME.length for each output of shape [1, any, …] of a model that takes one row of fixed size. A node can then pad several rows."""
    graph = proto.graph
    inputs, outputs = ([[dim.dim_value for dim in info.type.tensor_type.shape.dim] for info in each] for each in (fed_inputs(graph), graph.output))
    if not all(shape[:1] == [1] and all(shape) for shape in inputs) or not all(shape[:1] == [1] and all(shape[2:]) for shape in outputs):
        return
    for name in [info.name for info, shape in zip(graph.output, outputs, strict=True) if not all(shape)]:
        graph.node.append(helper.make_node("Shape", [name], [name + LENGTH_SUFFIX], start=1, end=2))
        graph.output.append(helper.make_tensor_value_info(name + LENGTH_SUFFIX, TensorProto.INT64, [1]))
