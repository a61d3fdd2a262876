"""Neighbouring blocks of an export as one ONNX model. Nodes lack the package `onnx`, so the fields of the files are copied as they are. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

GRAPH: Final = 7
"""Field of ModelProto."""
INPUTS, OUTPUTS = 11, 12
"""Fields of GraphProto."""
VARINT, SIZED = 0, 2
"""Protobuf's wire types."""


def joined_blocks(files: Sequence[bytes]) -> bytes:
    """files: in order, cut from one model, so that their names agree. ValueError or IndexError for other content."""
    fields: dict[bytes, None] = {}  # a weight that two blocks share stands once
    for index, file in enumerate(files):
        inner = (INPUTS,) * (index > 0) + (OUTPUTS,) * (index < len(files) - 1)
        (graph,) = (value for number, value, _ in _fields(file) if number == GRAPH)
        fields |= {whole: None for number, _, whole in _fields(graph) if number not in inner}
    graph, others = b"".join(fields), [whole for number, _, whole in _fields(files[0]) if number != GRAPH]
    return b"".join([*others, _varint(GRAPH << 3 | SIZED), _varint(len(graph)), graph])


def _fields(message: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """(number, content, whole field) of each."""
    end = 0
    while (start := end) < len(message):
        key, at = _read_varint(message, start)
        if key & 7 not in (VARINT, SIZED):
            raise ValueError(f"field {key >> 3} has the wire type {key & 7}")
        value, at = _read_varint(message, at)
        end = at + (value if key & 7 == SIZED else 0)
        yield key >> 3, message[at:end], message[start:end]


def _read_varint(message: bytes, at: int) -> tuple[int, int]:
    """(value, offset behind it)"""
    end = at
    while message[end] & 0x80:
        end += 1
    return sum((byte & 0x7F) << 7 * place for place, byte in enumerate(message[at : end + 1])), end + 1


def _varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + _varint(value >> 7)
