"""Checks the ONNX graph of a frozen base before ONNX Runtime opens it, because another party has made the file.

A served model gets the full checks of `fog_learning.serving.export.screening` on the coordinator. A training node lacks
the package onnx, so this module reads the protobuf encoding itself. It admits only what an exported base has: standard
operators in one flat graph, whose weights are in the file.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from fog_common.errors import ConfigError

# The keys of both tables are a message of onnx.proto and the number of one of its fields.
_NESTED_MESSAGES: Final = {
    ("model", 7): "graph",
    ("graph", 1): "node",
    ("graph", 5): "tensor",
    ("node", 5): "attribute",
    ("attribute", 5): "tensor",
    ("attribute", 10): "tensor",
    ("attribute", 6): "graph",
    ("attribute", 11): "graph",
    ("model", 25): "function",
    ("function", 7): "node",
    ("function", 11): "attribute",
    ("graph", 15): "sparse",
    ("attribute", 22): "sparse",
    ("attribute", 23): "sparse",
    ("sparse", 1): "tensor",
    ("sparse", 2): "tensor",
}
_REFUSED_FIELDS: Final = {
    ("model", 25): "functions",
    ("graph", 15): "sparse tensors",
    ("node", 7): "custom operators",
    ("attribute", 6): "loops or branches",
    ("attribute", 11): "loops or branches",
    ("attribute", 22): "sparse tensors",
    ("attribute", 23): "sparse tensors",
    ("tensor", 13): "weights in other files",
}
_VARINT, _WITH_LENGTH = 0, 2
_FIXED_BYTES: Final = {1: 8, 5: 4}
"""These three describe protobuf's wire types."""
_DAMAGED: Final = "its graph is not valid ONNX"


class Field(NamedTuple):
    number: int
    content: memoryview | None
    """That of a string or a message."""
    encoded: memoryview


def screen_graph(model: bytes | memoryview) -> None:
    """Raise ConfigError unless the ONNX model has only what the graph of a base may have."""
    _screen_message("model", memoryview(model))


def names_other_files(message: memoryview, kind: str = "model") -> bool:
    """Whether any tensor of an ONNX model, which may have any operators, is external data."""
    return any(
        (kind, number) == ("tensor", 13)
        or (content and (nested := _NESTED_MESSAGES.get((kind, number))) and names_other_files(content, nested))
        for number, content, _ in fields_of(message)
    )


def _screen_message(kind: str, message: memoryview) -> None:
    for number, content, _ in fields_of(message):
        if content is None:
            continue
        is_standard_domain = (kind, number) == ("node", 7) and not content
        if (refused := _REFUSED_FIELDS.get((kind, number))) and not is_standard_domain:
            raise ConfigError(f"its graph has {refused}, which a node does not run in a base; choose another source")
        if nested_kind := _NESTED_MESSAGES.get((kind, number)):
            _screen_message(nested_kind, content)


def fields_of(message: memoryview) -> Iterator[Field]:
    """Yield the fields of a protobuf message. Raise ConfigError if it is damaged."""
    position = 0
    while position < len(message):
        first, content = position, None
        tag, position = _read_varint(message, position)
        number, wire_type = divmod(tag, 8)
        if wire_type == _VARINT:
            _, position = _read_varint(message, position)
        elif wire_type in _FIXED_BYTES:
            position += _FIXED_BYTES[wire_type]
        elif wire_type == _WITH_LENGTH and tag < 1 << 32:  # protobuf would cut a longer tag to that of another field
            length, start = _read_varint(message, position)
            position = start + length
            content = message[start:position]
        else:
            raise ConfigError(_DAMAGED)
        yield Field(number, content, message[first:position])
    if position > len(message):
        raise ConfigError(_DAMAGED)


def _read_varint(message: memoryview, position: int) -> tuple[int, int]:
    """Return the number at `position`, and the position after it."""
    value = 0
    for index, byte in enumerate(message[position : position + 10]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, position + index + 1
    raise ConfigError(_DAMAGED)
