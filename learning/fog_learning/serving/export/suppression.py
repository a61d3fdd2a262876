"""Checks a detector whose graph has its own non-maximum suppression (NMS). All errors are ConfigError.

The cost of such a graph depends on how many boxes it finds, so it cannot keep the rule of `screening.py` that a trial
with any values shows the cost. It keeps a weaker one: a photo's values may select among what the graph has computed,
and the number of the selected may decide sizes and loops, but no value may itself become a size or a loop's bound.
Trials with every box and with none cover both ends. They may miss a branch, so a node also limits the memory of each
run, and ends one whose requests have expired.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np
from onnx import GraphProto, ModelProto, NodeProto, helper, numpy_helper

from fog_common.errors import ConfigError
from fog_learning.serving.export.graph import all_nodes, model_bytes, parse_inlined, required_inputs, subgraphs

_NMS: Final = "NonMaxSuppression"
SELECTING_OPS: Final = frozenset(
    [
        "NonZero",
        "Compress",
        "Unique",
        "TopK",
        "Slice",
        "Split",
        "SplitToSequence",
        "SequenceAt",
        "Reshape",
        "Squeeze",
        "Unsqueeze",
        "If",
    ]
)
"""Whatever values these get, their outputs are no larger than their inputs or than what their branches compute."""


def has_suppression(model: ModelProto) -> bool:
    nodes = [*model.graph.node, *(node for function in model.functions for node in function.node)]
    return any(node.op_type == _NMS for node in all_nodes(nodes))


def check_selections(graph: GraphProto, size_deciding_inputs: dict[str, slice]) -> set[str]:
    """Refuse a graph in which a request's value becomes a size, and return the tensors that depend on such values.

    `size_deciding_inputs` has, for each operator, the positions of the inputs whose values decide its cost.
    """
    dependent = {info.name for info in required_inputs(graph)}
    known_count = 0
    while len(dependent) > known_count:  # a loop may carry a value back to an earlier operator
        known_count = len(dependent)
        _spread(graph, dependent)
    for node in all_nodes(graph.node):
        deciding = list(node.input[size_deciding_inputs.get(node.op_type, slice(0))])
        if node.op_type == "Loop":
            deciding += [body.output[0].name for body in subgraphs(node)]
        has_fixed_samples = any(item.name == "sampling_ratio" and item.i > 0 for item in node.attribute)
        is_bounded = node.op_type in SELECTING_OPS or (node.op_type == "RoiAlign" and has_fixed_samples)
        if not is_bounded and not dependent.isdisjoint(deciding):
            raise ConfigError(
                f"the values of a request decide how much the model's operator {node.op_type} computes, "
                "so a trial cannot show its cost; export the detector without that step, or without its NMS"
            )
    return dependent


def _spread(graph: GraphProto, dependent: set[str]) -> None:
    for node in graph.node:
        if node.op_type in ("Shape", "Size"):
            continue
        for body in subgraphs(node):
            # A loop's inputs and those of its body correspond by position, and so do the body's outputs and its
            # inputs after the counter.
            body_inputs = [info.name for info in body.input]
            if node.op_type == "Loop":
                carried = zip((info.name for info in body.output), body_inputs[1:], strict=False)
                sources = [*zip(node.input, body_inputs, strict=False), *carried]
                dependent.update(name for source, name in sources if source in dependent)
            else:
                dependent.update(body_inputs)
            _spread(body, dependent)
        if node.op_type == "Loop":
            results = (info.name for body in subgraphs(node) for info in body.output[1:])
            initial_values = [*node.input[2:], *[""] * len(node.output)]
            for name, result, initial in zip(node.output, results, initial_values, strict=False):
                if name and not dependent.isdisjoint((result, initial)):
                    dependent.add(name)
            continue
        sources_read = [*node.input, *(info.name for body in subgraphs(node) for info in body.output)]
        if node.op_type == "Dropout" or not dependent.isdisjoint(sources_read):
            dependent.update(name for name in node.output if name)


def with_every_box(content: bytes) -> bytes:
    """Return the model changed so that its masks select everything and its NMS suppresses nothing."""
    model = parse_inlined(content)
    for graph, position, node in _nodes_last_first(model.graph):
        if node.op_type == _NMS:
            del node.input[3:]
            node.input.extend([""] * (3 - len(node.input)))
            node.input.append(_insert_constant(graph, position, f"{node.output[0]}.overlap", 1))
        elif node.op_type in ("NonZero", "Compress"):
            mask, shape, full = node.input[-1], f"{node.output[0]}.mask.shape", f"{node.output[0]}.mask.full"
            node.input[-1] = full
            true = numpy_helper.from_array(np.array([True]))
            graph.node.insert(position, helper.make_node("ConstantOfShape", [shape], [full], value=true))
            graph.node.insert(position, helper.make_node("Shape", [mask], [shape]))
    return model_bytes(model)


def with_no_box(content: bytes) -> bytes | None:
    """Return the model changed so that no box reaches the score threshold of its NMS, or None if that has none."""
    model = parse_inlined(content)
    has_threshold = False
    for graph, position, node in _nodes_last_first(model.graph):
        if node.op_type == _NMS and any(node.input[4:]):
            node.input[4] = _insert_constant(graph, position, f"{node.output[0]}.threshold", np.inf)
            has_threshold = True
    return model_bytes(model) if has_threshold else None


def _nodes_last_first(graph: GraphProto) -> Iterator[tuple[GraphProto, int, NodeProto]]:
    """Yield every node with its graph and its position there, so that nodes can be inserted before it."""
    for position in reversed(range(len(graph.node))):
        node = graph.node[position]
        for body in subgraphs(node):
            yield from _nodes_last_first(body)
        yield graph, position, node


def _insert_constant(graph: GraphProto, position: int, name: str, value: float) -> str:
    tensor = numpy_helper.from_array(np.array([value], np.float32))
    graph.node.insert(position, helper.make_node("Constant", [], [name], value=tensor))
    return name
