"""An ONNX graph while it is written, and the finished model with the borders of its blocks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import numpy as np
from msgspec import Struct
from onnx import GraphProto, ModelProto, NodeProto, TensorProto, ValueInfoProto, helper, numpy_helper

from fog_learning.models.layers import Shape

OPSET: Final = 18
IR_VERSION: Final = 8
"""Both are fixed, so that a newer package `onnx` writes the same bytes, which onnxruntime 1.20 loads."""
INPUT: Final = "input"
OUTPUT: Final = "output"


class BlockModel(Struct, frozen=True):
    """A whole model that can be cut."""

    proto: ModelProto
    cut_points: dict[str, ValueInfoProto]
    """Block -> its output, in order; the last one is the model's output."""
    flops: float = 0.0
    """Of one row; 0: unknown."""
    block_flops: dict[str, float] = {}
    """Of one row, by block and in order, also of blocks that have lost their border; {}: unknown."""
    heads: dict[str, BlockModel] = {}
    """Block -> its side head, which takes the block's output in float32. `proto` does not hold them."""


class GraphWriter:
    """Adds nodes to a model. A node has the name of its one output."""

    def __init__(self) -> None:
        self.proto = ModelProto(
            ir_version=IR_VERSION, producer_name="foglearn", opset_import=[helper.make_opsetid("", OPSET)]
        )
        self.graph = self.proto.graph
        self.graph.name = "model"
        self.cut_points: dict[str, ValueInfoProto] = {}
        self.block_flops: dict[str, float] = {}

    def constant(self, name: str, values: Any, dtype: Any = np.float32) -> str:
        """Add a tensor; its name."""
        self.graph.initializer.append(numpy_helper.from_array(np.asarray(values, dtype), name))
        return name

    def node(self, op: str, inputs: Sequence[str], name: str, **attributes: Any) -> str:
        """Add a node; the name of its output."""
        self.graph.node.append(helper.make_node(op, inputs, [name], name, **attributes))
        return name

    def reshape(self, value: str, shape: Shape, name: str) -> str:
        """Give each row this shape."""
        return self.node("Reshape", [value, self.constant(f"{name}.shape", (0, *shape), np.int64)], name)

    def add_cut_point(self, block: str, value: str, shape: Shape) -> str:
        """End a block with this value, whose rows have this shape."""
        self.cut_points[block] = batched_value_info(value, TensorProto.FLOAT, shape)
        return value


def parse_model(content: bytes) -> ModelProto:
    """Parse a file. Other content gives an empty model, which the screening refuses."""
    try:
        return ModelProto.FromString(content)
    except Exception:  # the error's type depends on the build of protobuf
        return ModelProto()


def batched_value_info(name: str, element_type: int, shape: Shape) -> ValueInfoProto:
    """A tensor of any number of rows of this shape."""
    return helper.make_tensor_value_info(name, element_type, ["batch", *shape])


def subgraphs(node: NodeProto) -> Iterator[GraphProto]:
    """Branches of a condition, the body of a loop."""
    for attribute in node.attribute:
        if attribute.HasField("g"):
            yield attribute.g
        yield from attribute.graphs


def all_nodes(nodes: Iterable[NodeProto]) -> Iterator[NodeProto]:
    """These nodes and those of their subgraphs."""
    for node in nodes:
        yield node
        for graph in subgraphs(node):
            yield from all_nodes(graph.node)


def walk_messages(message: Any) -> Iterator[Any]:
    """A protobuf message and all messages in it, so that no place for a tensor or a node can be forgotten."""
    yield message
    if not isinstance(message, TensorProto):
        for field, value in message.ListFields():
            if field.message_type is not None:
                for child in [value] if hasattr(value, "ListFields") else value:
                    yield from walk_messages(child)


def strip_source_info(proto: ModelProto) -> ModelProto:
    """Remove the source lines and paths that torch's exporter notes in a model, and return it."""
    for part in walk_messages(proto):
        for field in {"metadata_props", "doc_string"}.intersection(part.DESCRIPTOR.fields_by_name):
            part.ClearField(field)
    return proto


def required_inputs(graph: GraphProto) -> list[ValueInfoProto]:
    """Inputs that a caller has to give; old files list their weights as inputs, too."""
    weights = {tensor.name for tensor in graph.initializer}
    return [info for info in graph.input if info.name not in weights]
