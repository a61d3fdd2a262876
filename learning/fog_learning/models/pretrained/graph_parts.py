"""Takes ONNX models apart and joins them, by editing their protobuf encoding.

A node lacks the package onnx. The numbers here are those of the fields in onnx.proto.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from fog_learning.models.pretrained.graph_screening import fields_of

MIN_EXTERNAL_BYTES: Final = 65_536
"""Smaller tensors stay in the model. Some are shapes, which the runtime must know before it reads any other file."""
_MODEL_VERSION, _MODEL_GRAPH, _MODEL_OPSET = 1, 7, 8
_GRAPH_NODE, _GRAPH_NAME, _GRAPH_TENSOR, _GRAPH_INPUT, _GRAPH_OUTPUT = 1, 2, 5, 11, 12
_NODE_INPUT, _NODE_OUTPUT = 1, 2
_TENSOR_NAME, _TENSOR_DATA, _TENSOR_EXTERNAL = 8, 9, 13
_VALUE_NAME, _VALUE_TYPE = 1, 2
_IS_EXTERNAL: Final = bytes((14 << 3, 1))
_FLOAT_TENSOR: Final = bytes((1 << 3 | 2, 2, 1 << 3, 1))
"""The type of a tensor of float32 with any shape."""


def computed_names(model: memoryview) -> set[str]:
    return {str(name, "utf-8") for name in _nested(model, _MODEL_GRAPH, _GRAPH_NODE, _NODE_OUTPUT)}


def needed_names(head: memoryview) -> set[str]:
    """Return the tensors that a head takes from its base."""
    read = _nested(head, _MODEL_GRAPH, _GRAPH_NODE, _NODE_INPUT)
    constants = _nested(head, _MODEL_GRAPH, _GRAPH_TENSOR, _TENSOR_NAME)
    inputs = _nested(head, _MODEL_GRAPH, _GRAPH_INPUT, _VALUE_NAME)
    given = {"", *computed_names(head), *(str(name, "utf-8") for name in (*constants, *inputs))}
    return {str(name, "utf-8") for name in read} - given


def head_beginning(base: memoryview, inputs: Iterable[str]) -> bytes:
    """Return the bytes that can stand before a head in place of this base. They make these tensors its inputs."""
    versions = [each.encoded for each in fields_of(base) if each.number in (_MODEL_VERSION, _MODEL_OPSET)]
    values = (_field(_VALUE_NAME, name.encode()) + _field(_VALUE_TYPE, _FLOAT_TENSOR) for name in inputs)
    graph = _field(_GRAPH_NAME, b"head") + b"".join(_field(_GRAPH_INPUT, value) for value in values)
    return b"".join((*versions, _field(_MODEL_GRAPH, graph)))


def without_weights(model: memoryview, file_name: str, offset: int) -> bytes:
    """Return a model that names the places of its large tensors in the file which holds `model` at `offset`."""

    def edited(message: memoryview, position: int, path: tuple[int, ...]) -> bytes:
        parts: list[bytes | memoryview] = []
        last: list[bytes] = []  # they override the default location, which a file may spell out after the data
        for number, content, encoded in fields_of(message):
            position += len(encoded)
            if number != path[0] or content is None or len(content) < MIN_EXTERNAL_BYTES:
                parts.append(encoded)
            elif path[1:]:
                parts.append(_field(number, edited(content, position - len(content), path[1:])))
            else:
                place = {"location": file_name, "offset": position - len(content), "length": len(content)}
                entries = (_field(1, key.encode()) + _field(2, str(value).encode()) for key, value in place.items())
                last = [*(_field(_TENSOR_EXTERNAL, entry) for entry in entries), _IS_EXTERNAL]
        return b"".join([*parts, *last])

    return edited(model, offset, (_MODEL_GRAPH, _GRAPH_TENSOR, _TENSOR_DATA))


def join_blocks(blocks: Sequence[bytes]) -> bytes:
    """Return one model with the inputs of the first and the outputs of the last of these consecutive blocks."""
    if len(blocks) == 1:
        return blocks[0]
    fields: dict[bytes, None] = {}  # a weight that two blocks share is kept once
    for index, block in enumerate(blocks):
        dropped = (_GRAPH_INPUT * (index > 0), _GRAPH_OUTPUT * (index < len(blocks) - 1))
        for graph in _nested(memoryview(block), _MODEL_GRAPH):
            fields |= {bytes(each.encoded): None for each in fields_of(graph) if each.number not in dropped}
    others = (each.encoded for each in fields_of(memoryview(blocks[0])) if each.number != _MODEL_GRAPH)
    return b"".join((*others, _field(_MODEL_GRAPH, b"".join(fields))))


def output_ending(name: str) -> bytes:
    """Return the bytes that make this tensor an output of the graph to which they are appended."""
    return _field(_MODEL_GRAPH, _field(_GRAPH_OUTPUT, _field(_VALUE_NAME, name.encode())))


def _nested(message: memoryview, number: int, *inner_numbers: int) -> Iterator[memoryview]:
    for each in fields_of(message):
        if each.number == number and each.content is not None:
            yield from _nested(each.content, *inner_numbers) if inner_numbers else (each.content,)


def _field(number: int, content: bytes) -> bytes:
    """Encode a string or a message, for a field whose number is below 16."""
    return field_header(number, len(content)) + content


def field_header(number: int, length: int) -> bytes:
    header = bytearray((number << 3 | 2,))
    while length >= 0x80:
        header.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes((*header, length))
