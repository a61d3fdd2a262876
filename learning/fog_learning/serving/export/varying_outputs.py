"""Supports serving ONNX models whose output length depends on a request's values.

These models select by a boolean mask, as an object detector does when it keeps the boxes above a threshold. This module
builds their worst case for a test run, and adds outputs that give the actual lengths.
"""

from __future__ import annotations

from typing import Final

import numpy as np
from onnx import ModelProto, TensorProto, helper, numpy_helper

from fog_common.wire.serving.deployment import LENGTH_SUFFIX
from fog_learning.serving.export.graph import lengths_of, model_bytes, parse_inlined, required_inputs, subgraphs

MASK_INPUT_INDEX: Final = {"NonZero": 0, "Compress": 1}
"""The position of the mask among each selecting operator's inputs. The mask's size bounds the selection."""


def with_all_true_masks(content: bytes) -> bytes | None:
    """Return the model with all-true masks, which is its costliest case, or None if it has no mask.

    The file must have passed the safety checks of `screening.screen_model`.
    """
    if not any(operator.encode() in content for operator in MASK_INPUT_INDEX):
        return None
    model = parse_inlined(content)
    nodes = []
    request_dependent = {info.name for info in required_inputs(model.graph)}
    for index, node in enumerate(model.graph.node):
        mask_position = MASK_INPUT_INDEX.get(node.op_type)
        if mask_position is not None and node.input[mask_position] in request_dependent:
            mask = node.input[mask_position]
            shape = f"{mask}.shape.{index}"
            all_true = f"{mask}.full.{index}"
            true_value = numpy_helper.from_array(np.array([True]))
            nodes.append(helper.make_node("Shape", [mask], [shape]))
            nodes.append(helper.make_node("ConstantOfShape", [shape], [all_true], value=true_value))
            node.input[mask_position] = all_true
        # The branches of an If and the body of a Loop or Scan may read any tensor without listing it as an input.
        may_read_request = not request_dependent.isdisjoint(node.input) or any(subgraphs(node))
        # The outputs of Shape and Size depend only on a tensor's shape, not on its values.
        if may_read_request and node.op_type not in ("Shape", "Size"):
            request_dependent.update(node.output)
        nodes.append(node)
    if len(nodes) == len(model.graph.node):
        return None
    new_graph = helper.make_graph(nodes, "costliest", model.graph.input, model.graph.output, model.graph.initializer)
    worst_case = helper.make_model(new_graph, ir_version=model.ir_version, opset_imports=model.opset_import)
    return model_bytes(worst_case)


def add_length_outputs(proto: ModelProto) -> None:
    """Add an output NAME.length for each output of shape [1, any, …], if the model takes one row of fixed size.

    The server can then pad the outputs of several rows to one length.
    """
    graph = proto.graph
    input_shapes = [lengths_of(info) for info in required_inputs(graph)]
    output_shapes = [lengths_of(info) for info in graph.output]
    takes_one_fixed_row = all(shape[:1] == [1] and all(shape) for shape in input_shapes)
    only_second_axis_varies = all(shape[:1] == [1] and all(shape[2:]) for shape in output_shapes)
    if not takes_one_fixed_row or not only_second_axis_varies:
        return
    for name in [info.name for info in graph.output if not all(lengths_of(info))]:
        graph.node.append(helper.make_node("Shape", [name], [name + LENGTH_SUFFIX], start=1, end=2))
        graph.output.append(helper.make_tensor_value_info(name + LENGTH_SUFFIX, TensorProto.INT64, [1]))
