"""Classifiers that give a label beside their scores, as those of scikit-learn, LightGBM and XGBoost do. The model must have been screened."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any, Final

from onnx import GraphProto, ModelProto, NodeProto, TensorProto, helper, numpy_helper

from fog_common.wire.serving import ModelLabel
from fog_learning.serving.export.graph import OPSET

PASSING: Final = ("Identity", "Cast", "Reshape", "Squeeze", "Unsqueeze", "Flatten", "QuantizeLinear", "DequantizeLinear")
"""Operators that hand on the values of their first input."""
_LABEL_LISTS: Final = ("classlabels_strings", "classlabels_ints", "classlabels_int64s")


def model_label(graph: GraphProto) -> ModelLabel | None:
    """The first output that is a label. Without values if it is the number of a column."""
    return next((label for info in graph.output if (label := _label(graph, info.name))), None)


def unzip_maps(model: ModelProto) -> bool:
    """Turn the outputs that are maps of scores into matrices; whether there was one."""
    graph = model.graph
    zipped = [(info, node) for info in graph.output for node in sources(graph, info.name, ("Identity",)) if node.op_type == "ZipMap"]
    for info, node in zipped:
        info.type.CopyFrom(helper.make_tensor_type_proto(TensorProto.FLOAT, [None, len(_listed(node))]))
    for _, node in zipped:
        node.CopyFrom(helper.make_node("Identity", node.input, node.output, node.name))
        del graph.value_info[:]
        need_opset(model)
    return bool(zipped)


def sources(graph: GraphProto, name: str, through: Collection[str] = PASSING) -> Iterator[NodeProto]:
    """The node that gives a tensor, and those before it for as long as they are among `through`."""
    for node in reversed(graph.node):
        if name in node.output:
            yield node
            if node.op_type not in through and not (node.op_type == "Concat" and len(node.input) == 1):
                return
            name = node.input[0]


def need_opset(model: ModelProto) -> None:
    """Import the standard operators, unless the model does."""
    if all(each.domain not in ("", "ai.onnx") for each in model.opset_import):
        model.opset_import.append(helper.make_opsetid("", OPSET))


def _label(graph: GraphProto, output: str) -> ModelLabel | None:
    """None unless the output is the label of a classifier's operator, the place of a largest value, or a constant looked up by that place."""
    if not (nodes := list(sources(graph, output))):
        return None
    last, tensor = nodes[-1], nodes[-2].input[0] if len(nodes) > 1 else output
    values: Any = None
    if last.op_type.endswith("Classifier") and tensor == last.output[0]:
        values = _listed(last)
    elif last.op_type == "ArgMax":
        values = ()
    elif last.op_type in ("ArrayFeatureExtractor", "Gather") and any(node.op_type == "ArgMax" for node in sources(graph, last.input[1])):
        table = next((numpy_helper.to_array(each) for each in graph.initializer if each.name == last.input[0]), None)
        values = tuple(table.tolist()) if table is not None and table.ndim == 1 and table.dtype.kind in "biuOUT" else None
    return None if values is None else ModelLabel(output, tuple(str(int(value) if isinstance(value, bool) else value) for value in values))


def _listed(node: NodeProto) -> tuple[Any, ...]:
    values = [value for each in node.attribute if each.name in _LABEL_LISTS for value in helper.get_attribute_value(each)]
    return tuple(value.decode(errors="replace") if isinstance(value, bytes) else value for value in values)
