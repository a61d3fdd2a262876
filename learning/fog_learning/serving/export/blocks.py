"""Cuts an ONNX model into one model per block, so that inference can be split between machines.

A block is a run of consecutive layers, and its cut point is the tensor that it outputs. Each block takes, by name,
inputs of the full model or outputs of earlier blocks. Cuts are tested by running the blocks on random inputs in a
`ProbeSession`, a thin wrapper of onnxruntime.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

import numpy as np
from msgspec.structs import replace
from onnx import GraphProto, ModelProto, ValueInfoProto

from fog_learning.serving.export.graph import BlockModel, all_nodes
from fog_learning.serving.export.probe import PROBE_ROWS, ProbeSession, random_inputs


def block_models(model: BlockModel) -> Iterator[tuple[str, ModelProto]]:
    """Yield the name and the ONNX model of each block, in order."""
    full_model = model.proto
    available = {info.name: info for info in full_model.graph.input}
    for name, cut_point in model.cut_points.items():
        used = _upstream_tensors(full_model.graph, cut_point.name, available)
        block = ModelProto(
            ir_version=full_model.ir_version,
            producer_name=full_model.producer_name,
            opset_import=full_model.opset_import,
        )
        block.graph.name = name
        block.graph.input.extend(info for tensor_name, info in available.items() if tensor_name in used)
        block.graph.node.extend(
            node
            for node in full_model.graph.node
            if any(tensor_name in used and tensor_name not in available for tensor_name in node.output)
        )
        block.graph.initializer.extend(tensor for tensor in full_model.graph.initializer if tensor.name in used)
        block.graph.output.append(cut_point)
        available[cut_point.name] = cut_point
        yield name, block


def keep_exact_cut_points(model: BlockModel) -> BlockModel:
    """Keep only the cut points that no other tensor crosses, and where a cut leaves the output bit-identical.

    The model must have one input. Skip connections and layers that onnxruntime fuses rule out a cut point. A block that
    loses its cut point becomes part of the next one.
    """
    session = ProbeSession(model.proto.SerializeToString())
    example = random_inputs(session, PROBE_ROWS, 0)
    expected = session.run(example)[0]

    def is_exact(candidate: BlockModel) -> bool:
        values = example
        for _, block in block_models(candidate):
            # The block is empty, or needs more than the output of the block before it.
            if not block.graph.node or any(info.name not in values for info in block.graph.input):
                return False
            values = {block.graph.output[0].name: ProbeSession(block.SerializeToString()).run(values)[0]}
        return np.array_equal(values[session.outputs[0].name], expected, equal_nan=True)

    if is_exact(model):
        return model
    *inner_cut_points, final_cut_point = model.cut_points.items()
    exact_cut_points: list[tuple[str, ValueInfoProto]] = []
    for cut_point in inner_cut_points:
        if is_exact(replace(model, cut_points=dict([*exact_cut_points, cut_point, final_cut_point]))):
            exact_cut_points.append(cut_point)
    return replace(model, cut_points=dict([*exact_cut_points, final_cut_point]))


def _upstream_tensors(graph: GraphProto, value: str, available: Collection[str]) -> set[str]:
    """Return the names of a tensor and of all tensors it is computed from, stopping at the `available` ones."""
    used = {value}
    for node in reversed(graph.node):
        if any(name in used and name not in available for name in node.output):
            used.update(name for nested_node in all_nodes([node]) for name in nested_node.input if name)
    return used
