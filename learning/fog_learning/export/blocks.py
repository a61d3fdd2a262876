"""The blocks of a model as models of their own. Each takes, by name, inputs of the whole model or outputs of earlier blocks."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from onnx import GraphProto, ModelProto

from fog_learning.export.graph import BlockModel, all_nodes


def block_models(model: BlockModel) -> Iterator[tuple[str, ModelProto]]:
    """(name, model) of each block, in order."""
    whole = model.proto
    given = {info.name: info for info in whole.graph.input}
    for name, border in model.borders.items():
        used = upstream(whole.graph, border.name, given)
        block = ModelProto(ir_version=whole.ir_version, producer_name=whole.producer_name, opset_import=whole.opset_import)
        block.graph.name = name
        block.graph.input.extend(info for key, info in given.items() if key in used)
        block.graph.node.extend(node for node in whole.graph.node if any(key in used and key not in given for key in node.output))
        block.graph.initializer.extend(tensor for tensor in whole.graph.initializer if tensor.name in used)
        block.graph.output.append(border)
        given[border.name] = border
        yield name, block


def upstream(graph: GraphProto, value: str, given: Collection[str]) -> set[str]:
    """Names of a value and of all values from which it is computed, back to those that are given."""
    used = {value}
    for node in reversed(graph.node):
        if any(name in used and name not in given for name in node.output):
            used.update(name for inner in all_nodes([node]) for name in inner.input if name)
    return used
