"""The rule for a model that takes strings: it may look them up, and may not copy them. A trial with short ones then shows what long ones cost."""

from __future__ import annotations

from math import prod
from typing import Final

from onnx import ModelProto, TensorProto

from fog_common.errors import ConfigError
from fog_learning.serving.export.graph import all_nodes, fed_inputs

_PASSING: Final = {"Identity", "Reshape", "Flatten", "Squeeze", "Unsqueeze", "Transpose", "Slice", "Split"}
"""Their outputs hold each string at most once."""
_PICKING: Final = {"Gather", "ArrayFeatureExtractor"}
"""The same, if they pick one index."""
_READING: Final = {"LabelEncoder", "OneHotEncoder", "CategoryMapper", "Equal", "Shape", "Size"}


def check_strings(content: bytes) -> None:
    """content: has passed `screen`. ConfigError."""
    graph = ModelProto.FromString(content).graph
    strings = {info.name for info in fed_inputs(graph) if info.type.tensor_type.elem_type == TensorProto.STRING}
    single = {tensor.name for tensor in graph.initializer if prod(tensor.dims) == 1}
    for outer, node in ((top, each) for top in graph.node for each in all_nodes([top])):
        if strings.isdisjoint(node.input):
            continue
        standard = node.domain in ("", "ai.onnx", "ai.onnx.ml")
        if standard and node is outer and (node.op_type in _PASSING or (node.op_type in _PICKING and node.input[1] in single)):
            strings.update(node.output)
        elif not (standard and node.op_type in _READING):
            raise ConfigError(
                f"the model hands strings of a request to {node.op_type}, so a trial cannot show its cost; "
                "a served model may only look strings up, as LabelEncoder and OneHotEncoder do"
            )
