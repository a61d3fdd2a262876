"""The side heads of a model as ONNX models of their own, each of which takes the border of its block."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy

from onnx import ModelProto, TensorProto, ValueInfoProto, helper

from fog_learning.core.arrays import Array
from fog_learning.models.spec import ModelSpec
from fog_learning.serving.export.graph import BlockModel, GraphWriter, rows_info
from fog_learning.serving.export.zoo import write_blocks


def side_models(spec: ModelSpec, borders: Mapping[str, ValueInfoProto], weights: Mapping[str, Array]) -> dict[str, BlockModel]:
    """Block -> its side head in float32."""
    models = {}
    for head in spec.exits:
        writer, border = GraphWriter(), borders[head.after]
        writer.graph.input.append(border)
        writer.graph.output.append(rows_info(write_blocks(writer, border.name, head.spec, weights), TensorProto.FLOAT, (spec.classes,)))
        models[head.after] = BlockModel(writer.proto, writer.borders, head.spec.flops)
    return models


def head_model(model: BlockModel, block: str) -> ModelProto:
    """The side head behind a block. It turns a quantised border back into float32 as the next block does."""
    border, proto = model.borders[block], deepcopy(model.heads[block].proto)
    taken = proto.graph.input[0]
    if border.name != taken.name:
        quantiser = next(node for node in model.proto.graph.node if border.name in node.output)
        numbers = quantiser.input[1:]
        proto.graph.initializer.extend(tensor for tensor in model.proto.graph.initializer if tensor.name in numbers)
        proto.graph.node.insert(0, helper.make_node("DequantizeLinear", [border.name, *numbers], [taken.name]))
        taken.CopyFrom(border)
    return proto
