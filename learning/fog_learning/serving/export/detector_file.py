"""Prepares the ONNX file of a detector for the checks of a push. All errors are ConfigError."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec
import numpy as np
from onnx import ModelProto, helper, numpy_helper

from fog_common.errors import ConfigError
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import TensorSpec
from fog_learning.serving.export.declarations import (
    BOXES_KEY,
    METADATA_PREFIX,
    model_metadata,
    set_metadata,
    tensor_spec,
    write_boxes_declaration,
    write_classes,
    write_media_declaration,
)
from fog_learning.serving.export.detector_makers import may_be_detector, photo_input
from fog_learning.serving.export.detector_signature import boxes_keys, sized_photo_input
from fog_learning.serving.export.graph import all_nodes, axes_of, required_inputs, type_of
from fog_learning.serving.export.transformers_config import CONFIG_KEY, TransformersConfig
from fog_learning.serving.inference.declared import to_json_value


def looks_like_detector(proto: ModelProto) -> bool:
    outputs = [tensor_spec(info) for info in proto.graph.output]
    return may_be_detector(_input_specs(proto), outputs, model_metadata(proto))


def declare_detector(proto: ModelProto, boxes: Any, image: Any, classes: Any) -> None:
    """Write what the user has said of a detector over what the file says. Each may be None."""
    if boxes is not None:
        earlier_keys = boxes_keys(model_metadata(proto))
        write_boxes_declaration(proto, boxes)
        keys = boxes_keys(model_metadata(proto))
        if keys.get("form", earlier_keys.get("form")) == earlier_keys.get("form"):
            write_boxes_declaration(proto, earlier_keys | keys)
    if image is not None:
        _write_image_keys(proto, to_json_value(image))
    if classes is None:
        return
    names = to_json_value(classes)
    if isinstance(names, dict) and len(names) == 1:  # they are given under the name of an output
        (names,) = names.values()
    if not isinstance(names, list) or not names:
        raise ConfigError("classes: expected a list of names")
    write_classes(proto, list(map(str, names)))
    keys = boxes_keys(model_metadata(proto))
    if "classes" in keys:
        write_boxes_declaration(proto, keys | {"classes": list(map(str, names))})


def _write_image_keys(proto: ModelProto, keys: Any) -> None:
    """Declare the image. A trained detector keeps the keys of its training that the user leaves out."""
    with suppress(msgspec.MsgspecError, TypeError):
        trained = msgspec.json.decode(model_metadata(proto).get("image", ""), type=ImageInput)
        keys = {"scale": [0, 255], "fit": trained.fit, "resample": trained.resample} | keys
    write_media_declaration(proto, keys, None)


def add_config(proto: ModelProto, config: TransformersConfig) -> bool:
    """Copy the facts from transformers' files into the metadata if they can be this model's, and return whether so."""
    has_logits = any(info.name.endswith("logits") for info in proto.graph.output)
    if not (boxes_keys(model_metadata(proto)).get("form") == "detr" or (has_logits and looks_like_detector(proto))):
        return False
    set_metadata(proto, CONFIG_KEY, msgspec.json.encode(config).decode())
    return True


def declares_only_image(proto: ModelProto) -> bool:
    metadata = model_metadata(proto)
    return METADATA_PREFIX + "image" in metadata and BOXES_KEY not in metadata


def fix_input_sizes(proto: ModelProto) -> None:
    """Give the inputs of a declared detector the size of its photos.

    It then takes one photo at a time, since the number of its boxes may differ from photo to photo, and trying a large
    detector on batches would take minutes. The export of a trained detector stays as it is.
    """
    metadata = model_metadata(proto)
    if "classes" in boxes_keys(metadata) and "image" in metadata:
        return
    _add_batch_axis(proto)
    photos = sized_photo_input(_input_specs(proto), metadata)
    sides = photos.shape[1:3] if photos.shape[3] in (1, 3) else photos.shape[2:]
    for info in required_inputs(proto.graph):
        dims = axes_of(info)
        row_shape = photos.shape[1:] if info.name == photos.name else {2: (2,), 3: sides}.get(len(dims), ())
        for dim, length in zip(dims[1:], row_shape, strict=False):
            dim.dim_value = max(dim.dim_value, 0) or length
        if dims:
            dims[0].dim_value = max(dims[0].dim_value, 1)


def _add_batch_axis(proto: ModelProto) -> None:
    """Let a graph that takes one photo (3, height, width), as torchvision exports it, take (1, 3, height, width)."""
    spec = photo_input(_input_specs(proto))
    if spec is None or len(spec.shape) != 3:
        return
    graph = proto.graph
    single, shape = f"{spec.name}.single", f"{spec.name}.single.index"
    for node in all_nodes(graph.node):
        node.input[:] = [single if name == spec.name else name for name in node.input]
    index = helper.make_node("Constant", [], [shape], value=numpy_helper.from_array(np.array(0, np.int64)))
    graph.node.insert(0, helper.make_node("Gather", [spec.name, shape], [single]))
    graph.node.insert(0, index)
    info = next(info for info in graph.input if info.name == spec.name)
    batched_shape = [1, *(length if length > 0 else None for length in spec.shape)]
    info.type.CopyFrom(helper.make_tensor_type_proto(type_of(info), batched_shape))


def _input_specs(proto: ModelProto) -> Sequence[TensorSpec]:
    return [tensor_spec(info) for info in required_inputs(proto.graph)]
