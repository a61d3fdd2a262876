"""Reads and writes what a model's author declares in the metadata of its ONNX file. All errors are ConfigError.

A declaration says that the model takes an image or a sound and how to preprocess it, or which output has the class
scores. A serving node can then accept files and answer with class names. The author writes it into the file, or gives
it as attributes of a Learner, the class with their training code.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from math import prod
from typing import Any, Final

import numpy as np
from onnx import ModelProto, ValueInfoProto, helper

from fog_common.config.validation import unknown_name_message
from fog_common.disclosure import public
from fog_common.errors import ConfigError
from fog_common.wire.data.boxes import Detector
from fog_common.wire.data.media import DeclaredImage, SoundInput
from fog_common.wire.serving.deployment import Datatype, TensorSpec
from fog_learning.core.arrays import Array
from fog_learning.serving.export.graph import axes_of, lengths_of, required_inputs, type_of
from fog_learning.serving.export.scale_check import check_scale
from fog_learning.serving.export.varying_outputs import add_length_outputs
from fog_learning.serving.inference.checks import DTYPES, ITEM_BYTES
from fog_learning.serving.inference.declared import declared_input, to_json_value
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES

METADATA_PREFIX: Final = "foglearn."
"""The prefix of a declaration's key. The plain key `image` has another form, which a trained model's export writes."""
MEDIA_KINDS: Final = ("image", "sound")
BOXES_KEY: Final = METADATA_PREFIX + "boxes"
"""Marks a detector. Its declaration of an image may be incomplete, and `detector_signature.py` reads both."""
_DECLARATION_ONLY_KEYS: Final = {"scale", "mean", "std", "bgr", "rate"}
"""Keys that show a metadata value to be a declaration, even if its prefix was forgotten."""
_DATATYPES: Final[dict[int, Datatype]] = {
    helper.np_dtype_to_tensor_dtype(np.dtype(dtype)): name for name, dtype in DTYPES.items()
}


def apply_declarations(
    proto: ModelProto,
    *,
    classes: Mapping[str, Sequence[str]] | None = None,
    image: Any = None,
    sound: Any = None,
    example: Array | None = None,
) -> DeclaredImage | SoundInput | None:
    """Write a Learner's declarations into its ONNX model, and add an output with the length of each output that varies.

    Args:
        proto: The model, which is changed in place.
        classes: The class names, keyed by the one output that has their scores.
        image: The Learner's image declaration, not yet validated, or None.
        sound: The Learner's sound declaration, not yet validated, or None.
        example: Input rows against which the declared scale (the range of the input values) is checked.

    Returns:
        The declared input, or None if there is none.
    """
    try:
        declared = write_media_declaration(proto, image, sound)
    except ConfigError as error:  # it quotes no training data, so it is marked as safe to leave the node
        raise ConfigError(public(str(error))) from None
    if declared is not None and example is not None:
        check_scale(declared, example)
    if classes:
        write_classes(proto, classes)
    add_length_outputs(proto)
    return declared


def write_media_declaration(proto: ModelProto, image: Any, sound: Any) -> DeclaredImage | SoundInput | None:
    """Validate a declaration, and write it in place of any that the file has."""
    new_metadata = {
        METADATA_PREFIX + kind: json.dumps(to_json_value(keys))
        for kind, keys in zip(MEDIA_KINDS, (image, sound), strict=True)
        if keys is not None
    }
    if not new_metadata:
        return None
    replaced_keys = (*MEDIA_KINDS, *(METADATA_PREFIX + kind for kind in MEDIA_KINDS))
    kept_metadata = {key: value for key, value in model_metadata(proto).items() if key not in replaced_keys}
    helper.set_model_props(proto, kept_metadata | new_metadata)
    return apply_declared_shape(proto)


def write_sound_declaration(proto: ModelProto, sound: SoundInput) -> None:
    """Declare the input of a model that was trained on WAV files, as its author would for any other model."""
    keys = {"rate": sound.rate, "length": sound.length} | ({"min_length": sound.min_length} if sound.min_length else {})
    proto.metadata_props.add(key=f"{METADATA_PREFIX}sound", value=json.dumps(keys))


def write_boxes_declaration(proto: ModelProto, boxes: Any) -> None:
    """Declare that the model is a detector. `boxes` is the name of a form or a dict, and is not validated here."""
    keys = {"form": boxes} if isinstance(boxes, str) else to_json_value(boxes)
    set_metadata(proto, BOXES_KEY, json.dumps(keys, ensure_ascii=False))


def write_detector_declaration(proto: ModelProto, detector: Detector) -> None:
    """Mark the export of a trained detector, which has the form `yolo`. Its metadata `image` says how photos are read."""
    keys = ("form", "classes", "min_score", "max_overlap", "coordinates", "unit", "transposed")
    write_boxes_declaration(proto, {key: getattr(detector, key) for key in keys})


def write_classes(proto: ModelProto, classes: Sequence[str] | Mapping[str, Sequence[str]]) -> None:
    """Write the class names, given as a list or keyed by their output."""
    value = (
        {output: list(names) for output, names in classes.items()} if isinstance(classes, Mapping) else list(classes)
    )
    set_metadata(proto, "classes", json.dumps(value, ensure_ascii=False, separators=(",", ":")))


def apply_declared_shape(proto: ModelProto) -> DeclaredImage | SoundInput | None:
    """Give the free axes of a row the sizes that the file declares, and return its declaration."""
    inputs = required_inputs(proto.graph)
    declaration = read_media_declaration(model_metadata(proto), tuple(map(tensor_spec, inputs)))
    if declaration is None:
        return None
    declared, spec = declaration
    for dim, length in zip(axes_of(inputs[0])[1:], spec.shape[1:], strict=True):
        dim.dim_value = length
    return declared


def read_media_declaration(
    metadata: Mapping[str, str], inputs: tuple[TensorSpec, ...]
) -> tuple[DeclaredImage | SoundInput, TensorSpec] | None:
    """Return a file's validated declaration and its input with the declared sizes, or None if it declares nothing."""
    for kind in MEDIA_KINDS:
        keys = parse_json(metadata.get(kind, ""))
        if isinstance(keys, dict) and keys.keys() & _DECLARATION_ONLY_KEYS:
            raise ConfigError(
                f"the metadata `{kind}` of the model is not where a declaration is read; "
                f"rename the key to `{METADATA_PREFIX}{kind}`"
            )
    kinds = [key.removeprefix(METADATA_PREFIX) for key in metadata if key.startswith(METADATA_PREFIX)]
    known_kinds = [*MEDIA_KINDS, "boxes"]
    if unknown := next((kind for kind in kinds if kind not in known_kinds), None):
        raise ConfigError(
            f"the metadata `{METADATA_PREFIX}{unknown[:60]}` of the model: {unknown_name_message(unknown, known_kinds)}"
        )
    if "boxes" in kinds:
        if "sound" in kinds:
            raise ConfigError("the model declares both `boxes` and `sound`; a detector takes photos")
        return None
    if len(kinds) > 1:
        raise ConfigError("the model declares both `image` and `sound`; its one input is one of them")
    if not kinds:
        return None
    declared, spec = declared_input(kinds[0], parse_json(metadata[METADATA_PREFIX + kinds[0]]), inputs)
    if prod(spec.shape[1:]) * ITEM_BYTES[spec.datatype] > MAX_TENSOR_BYTES:
        raise ConfigError(
            f"{kinds[0]}: "
            f"one example of shape {list(spec.shape[1:])} has more than the {MAX_TENSOR_BYTES >> 20} MB of a request"
        )
    return declared, spec


def tensor_spec(info: ValueInfoProto) -> TensorSpec:
    """Return an input or output as the file declares it."""
    datatype = _DATATYPES.get(type_of(info), "BYTES")
    return TensorSpec(info.name, datatype, tuple(length if length > 0 else -1 for length in lengths_of(info)))


def model_metadata(proto: ModelProto) -> dict[str, str]:
    return {prop.key: prop.value for prop in proto.metadata_props}


def set_metadata(proto: ModelProto, key: str, value: str) -> None:
    helper.set_model_props(proto, model_metadata(proto) | {key: value})


def parse_json(text: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return None
