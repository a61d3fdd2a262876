"""The blocks of a model as models of their own. Each takes, by name, inputs of the whole model or outputs of earlier blocks."""

from __future__ import annotations

from collections.abc import Collection, Iterator

import numpy as np
from msgspec.structs import replace
from onnx import GraphProto, ModelProto, ValueInfoProto

from fog_learning.serving.export.graph import BlockModel, all_nodes
from fog_learning.serving.export.trial_run import ROWS, TrialSession, drawn_inputs


def block_models(model: BlockModel) -> Iterator[tuple[str, ModelProto]]:
    """(name, model) of each block, in order."""
    whole = model.proto
    given = {info.name: info for info in whole.graph.input}
    for name, border in model.borders.items():
        used = _upstream(whole.graph, border.name, given)
        block = ModelProto(ir_version=whole.ir_version, producer_name=whole.producer_name, opset_import=whole.opset_import)
        block.graph.name = name
        block.graph.input.extend(info for key, info in given.items() if key in used)
        block.graph.node.extend(node for node in whole.graph.node if any(key in used and key not in given for key in node.output))
        block.graph.initializer.extend(tensor for tensor in whole.graph.initializer if tensor.name in used)
        block.graph.output.append(border)
        given[border.name] = border
        yield name, block


def exactly_cut(model: BlockModel) -> BlockModel:
    """The model of one input with only those borders at which a cut changes no bit, and which no other tensor crosses.

    A block that loses its border becomes a part of the next one. The reasons are skip connections, and layers that onnxruntime fuses.
    """
    session = TrialSession(model.proto.SerializeToString())
    example = drawn_inputs(session, ROWS, 0)
    expected = session.run(example)[0]

    def holds(candidate: BlockModel) -> bool:
        values = example
        for _, block in block_models(candidate):
            if not block.graph.node or any(info.name not in values for info in block.graph.input):
                return False
            values = {block.graph.output[0].name: TrialSession(block.SerializeToString()).run(values)[0]}
        return np.array_equal(values[session.outputs[0].name], expected, equal_nan=True)

    if holds(model):
        return model
    *inner, last = model.borders.items()
    kept: list[tuple[str, ValueInfoProto]] = []
    for border in inner:
        if holds(replace(model, borders=dict([*kept, border, last]))):
            kept.append(border)
    return replace(model, borders=dict([*kept, last]))


def _upstream(graph: GraphProto, value: str, given: Collection[str]) -> set[str]:
    """Names of a value and of all values from which it is computed, back to those that are given."""
    used = {value}
    for node in reversed(graph.node):
        if any(name in used and name not in given for name in node.output):
            used.update(name for inner in all_nodes([node]) for name in inner.input if name)
    return used
