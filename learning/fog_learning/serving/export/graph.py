"""Builds and walks ONNX graphs, for the code that exports trained models and checks ONNX files.

A node is an ONNX operator, and a `value` is the name of a tensor in the graph.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
import numpy as np
from msgspec import Struct
from onnx import (
    GraphProto,
    ModelProto,
    NodeProto,
    TensorProto,
    TensorShapeProto,
    ValueInfoProto,
    helper,
    inliner,
    numpy_helper,
)

from fog_learning.models.layers import Shape
from fog_learning.models.pretrained.graph_parts import field_header

OPSET: Final = 18
IR_VERSION: Final = 8
"""OPSET and IR_VERSION are pinned, so that a newer `onnx` writes the same bytes, which onnxruntime 1.20 loads."""
INPUT: Final = "input"
OUTPUT: Final = "output"


class BlockModel(Struct, frozen=True):
    """A full ONNX model, with the points at which it can be cut into blocks."""

    proto: ModelProto
    cut_points: dict[str, ValueInfoProto]
    """The output of each block, in order. The last one is the model's output."""
    flops: float = 0.0
    """The FLOPs of one row, or 0 if unknown."""
    heads: dict[str, BlockModel] = {}
    """The early-exit classifiers by block, which `proto` does not contain. Each takes its block's float32 output."""


class GraphWriter:
    """Adds nodes to a model. A node has the name of its one output."""

    def __init__(self) -> None:
        self.proto = ModelProto(
            ir_version=IR_VERSION, producer_name="foglearn", opset_import=[helper.make_opsetid("", OPSET)]
        )
        self.graph = self.proto.graph
        self.graph.name = "model"
        self.cut_points: dict[str, ValueInfoProto] = {}

    def constant(self, name: str, values: Any, dtype: Any = np.float32) -> str:
        """Add a constant tensor, and return its name."""
        self.graph.initializer.append(numpy_helper.from_array(np.asarray(values, dtype), name))
        return name

    def node(self, op: str, inputs: Sequence[str], name: str, **attributes: Any) -> str:
        """Add a node, and return the name of its output."""
        self.graph.node.append(helper.make_node(op, inputs, [name], name, **attributes))
        return name

    def add(self, op: str, *inputs: Any, name: str = "", **attributes: Any) -> str:
        """Add a node, which needs no name.

        An input that is not a name becomes a constant. Integers become int64, and floats keep their type, which is
        float64 for those of Python.
        """
        name = name or f"{op}{len(self.graph.node)}"
        names = [
            value if isinstance(value, str) else self.constant(f"{name}.{index}", value, _constant_type(value))
            for index, value in enumerate(inputs)
        ]
        return self.node(op, names, name, **attributes)

    def reshape(self, value: str, shape: Shape, name: str = "") -> str:
        """Give each row this shape. The leading 0 tells ONNX to keep the size of the batch axis."""
        return self.add("Reshape", value, (0, *shape), name=name)

    def output(self, name: str, element_type: int, shape: Shape = ()) -> None:
        """Declare an output whose rows have this shape."""
        self.graph.output.append(batched_value_info(name, element_type, shape))

    def describe(self, values: Mapping[str, object]) -> None:
        """Add those values that are not empty to the metadata, as JSON."""
        for key, value in values.items():
            if value:
                self.proto.metadata_props.add(key=key, value=msgspec.json.encode(value).decode())

    def add_cut_point(self, block: str, value: str, shape: Shape) -> str:
        """End a block with this value, whose rows have this shape."""
        self.cut_points[block] = batched_value_info(value, TensorProto.FLOAT, shape)
        return value


def parse_model(content: bytes) -> ModelProto:
    """Parse a file. Other content gives an empty model, which `screening.screen_model` then refuses."""
    try:
        return ModelProto.FromString(content)
    except Exception:  # the error's type depends on the build of protobuf
        return ModelProto()


def parse_inlined(content: bytes) -> ModelProto:
    """Parse a valid file, and replace the calls of its functions by their nodes."""
    model = ModelProto.FromString(content)
    return inliner.inline_local_functions(model) if model.functions else model


def model_bytes(model: ModelProto) -> bytes:
    return bytes(model.SerializeToString(deterministic=True))


def serialize(model: ModelProto) -> bytes:
    """Return what `SerializeToString` does, which holds the file twice for a moment. This goes tensor by tensor."""

    def fields(message: Any, first: int, last: int = 99) -> bytes:
        chosen = {field.name: value for field, value in message.ListFields() if first <= field.number <= last}
        return bytes(type(message)(**chosen).SerializeToString(deterministic=True))

    def graph() -> Iterator[bytes]:
        yield fields(model.graph, 1, 4)
        yield from (GraphProto(initializer=[tensor]).SerializeToString() for tensor in model.graph.initializer)
        yield fields(model.graph, 6)

    file = io.BytesIO()
    for pieces in ([fields(model, 1, 6), field_header(7, sum(map(len, graph())))], graph(), [fields(model, 8)]):
        file.writelines(pieces)
    return file.getvalue()


def restore_weights(graph: GraphProto, content: bytes) -> None:
    """Fill in the tensors that `without_weights` has left in the file `content`."""
    for tensor in graph.initializer:
        if tensor.data_location == TensorProto.EXTERNAL:
            _, offset, length = (entry.value for entry in tensor.external_data)
            tensor.raw_data = content[int(offset) : int(offset) + int(length)]
            tensor.ClearField("external_data")
            tensor.ClearField("data_location")


def batched_value_info(name: str, element_type: int, shape: Shape) -> ValueInfoProto:
    """Describe a tensor with any number of rows of this shape."""
    return helper.make_tensor_value_info(name, element_type, ["batch", *shape])


def axes_of(info: ValueInfoProto) -> Sequence[TensorShapeProto.Dimension]:
    """Return a tensor's declared axes, which can be changed in place. A free one has the `dim_value` 0."""
    return list(info.type.tensor_type.shape.dim)


def lengths_of(info: ValueInfoProto) -> list[int]:
    """Return a tensor's declared shape, with 0 for a free axis."""
    return [axis.dim_value for axis in axes_of(info)]


def type_of(info: ValueInfoProto) -> int:
    return int(info.type.tensor_type.elem_type)


def subgraphs(node: NodeProto) -> Iterator[GraphProto]:
    """Yield a node's subgraphs, such as the branches of a condition or the body of a loop."""
    for attribute in node.attribute:
        if attribute.HasField("g"):  # `g` holds a single graph
            yield attribute.g
        yield from attribute.graphs


def all_nodes(nodes: Iterable[NodeProto]) -> Iterator[NodeProto]:
    """Yield these nodes and, recursively, those of their subgraphs."""
    for node in nodes:
        yield node
        for graph in subgraphs(node):
            yield from all_nodes(graph.node)


def names_read(node: NodeProto) -> set[str]:
    """Return the inputs of a node and of the nodes in its subgraphs."""
    return {name for nested_node in all_nodes([node]) for name in nested_node.input if name}


def walk_messages(message: Any) -> Iterator[Any]:
    """Yield a protobuf message and all messages nested in it, so that no tensor or node can be missed."""
    yield message
    if not isinstance(message, TensorProto):
        for field, value in message.ListFields():
            if field.message_type is not None:
                for child in [value] if hasattr(value, "ListFields") else value:  # one message, or a list
                    yield from walk_messages(child)


def strip_source_info(proto: ModelProto) -> ModelProto:
    """Remove the source lines and paths that torch's exporter notes in a model, and return it."""
    for message in walk_messages(proto):
        for field in {"metadata_props", "doc_string"}.intersection(message.DESCRIPTOR.fields_by_name):
            message.ClearField(field)
    return proto


def required_inputs(graph: GraphProto) -> list[ValueInfoProto]:
    """Return the inputs that a caller must give. Old files also list their weights as inputs."""
    weights = {tensor.name for tensor in graph.initializer}
    return [info for info in graph.input if info.name not in weights]


def _constant_type(value: Any) -> Any:
    dtype = np.asarray(value).dtype
    return dtype if dtype.kind == "f" else np.int64
