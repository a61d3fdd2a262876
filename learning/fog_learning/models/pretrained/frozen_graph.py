"""Writes and reads the file of a frozen base: a pretrained network as an ONNX graph, for the models from sums.

It is a base file (see `base_file`) with one more tensor, which holds the bytes of an ONNX model that declares no
outputs. Protobuf merges messages that are written one after the other, so appending bytes completes the model, without
the package onnx. A training node appends the name of the features that it wants, and a serving node appends a result's
head. Both therefore use the same stored file.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from fog_common.errors import ConfigError, WireError
from fog_common.wire import tensors
from fog_common.wire.tensors import Buffer
from fog_learning.job.pretrained import Pretrained
from fog_learning.models.pretrained.base_file import DESCRIPTION_TENSOR, BaseDescription, GraphDescription, mapped_file
from fog_learning.models.pretrained.graph_screening import screen_graph

GRAPH_TENSOR: Final = "foglearn.graph.1"
GRAPH_INPUT: Final = "input"
"""The graph's input, which takes pixels from 0 to 255 or token ids, as float32."""
WRONG_PARTS: Final = "the base and the head do not make up the file that the coordinator has checked"


def pack_frozen_base(description: BaseDescription, graph: bytes) -> bytearray:
    contents = {DESCRIPTION_TENSOR: msgspec.json.encode(description, order="sorted"), GRAPH_TENSOR: graph}
    return tensors.pack((name, "U8", (len(content),), content) for name, content in contents.items())


def matching_graph(description: BaseDescription, section: Pretrained) -> GraphDescription:
    """Return the description of a base's graph. Raise ConfigError unless it takes and gives what the job says."""
    if graph := description.graph:
        feature_shape = graph.patches if section.pinned.grid else (description.width,)
        has_shapes = (graph.input_shape, feature_shape) == (section.raw_shape, section.pinned.feature_shape)
        if has_shapes and bool(graph.for_detector) == bool(section.pinned.for_detector):
            return graph
    raise ConfigError(f"model.base does not describe the file of {section.source}; submit the job file again")


def find_graph(base: Buffer) -> tuple[memoryview, int]:
    """Return the graph in a frozen base's file, and its offset there. Raise ConfigError for another file."""
    offset = len(base)
    with suppress(WireError):
        for tensor in reversed(tensors.unpack(base)):
            offset -= len(tensor.buffer)
            if tensor.name == GRAPH_TENSOR:
                return memoryview(tensor.buffer), offset
    raise ConfigError("the base's file has no ONNX graph that this version of foglearn can read")


def complete_graph(base: Buffer, ending: bytes) -> bytes:
    """Return the ONNX model that a frozen base's file and `ending` make up. Raise ConfigError for another file."""
    graph, _ = find_graph(base)
    return b"".join((graph, ending))


def read_complete_graph(file: Path, ending: bytes) -> bytes:
    """Do as `complete_graph` does with a file on disk, and check the model with `screen_graph`."""
    model = complete_graph(mapped_file(file), ending)
    screen_graph(model)
    return model
