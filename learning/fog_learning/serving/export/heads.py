"""Writes a model's side heads as separate ONNX models, when the model is exported for serving."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy

from onnx import ModelProto, TensorProto, ValueInfoProto, helper

from fog_learning.core.arrays import Array
from fog_learning.models.spec import ModelSpec
from fog_learning.serving.export.graph import BlockModel, GraphWriter
from fog_learning.serving.export.zoo import write_blocks


def build_side_heads(
    spec: ModelSpec, cut_points: Mapping[str, ValueInfoProto], weights: Mapping[str, Array]
) -> dict[str, BlockModel]:
    """Return the side heads in float32, keyed by the block that each follows."""
    models = {}
    for head in spec.exits:
        writer = GraphWriter()
        cut_point = cut_points[head.after]
        writer.graph.input.append(cut_point)
        scores = write_blocks(writer, cut_point.name, head.spec, weights)
        writer.output(scores, TensorProto.FLOAT, (spec.classes,))
        models[head.after] = BlockModel(writer.proto, writer.cut_points, head.spec.flops)
    return models


def head_model(model: BlockModel, block: str) -> ModelProto:
    """Return the side head after a block. If the block's output is quantised, the head dequantises it first."""
    cut_point = model.cut_points[block]
    proto = deepcopy(model.heads[block].proto)
    head_input = proto.graph.input[0]
    if cut_point.name != head_input.name:  # the cut point is now the output of a quantising node
        quantiser = next(node for node in model.proto.graph.node if cut_point.name in node.output)
        quantisation_params = quantiser.input[1:]  # the names of its scale and zero point
        proto.graph.initializer.extend(
            tensor for tensor in model.proto.graph.initializer if tensor.name in quantisation_params
        )
        proto.graph.node.insert(
            0, helper.make_node("DequantizeLinear", [cut_point.name, *quantisation_params], [head_input.name])
        )
        head_input.CopyFrom(cut_point)
    return proto
