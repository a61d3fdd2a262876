"""Turns the rows that a model has answered into the features that are watched for drift."""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence
from typing import Final, Literal

import numpy as np
from msgspec.structs import replace

from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_learning.core.arrays import Array
from fog_learning.data.requests.served_columns import column_inputs
from fog_learning.serving.inference.checks import is_classifier
from fog_learning.serving.inference.scores import class_probabilities

FeatureKind = Literal["reading", "derived", "output", "probability", "brightness", "contrast"]
"""A `reading` comes straight from a sensor, so it can be stuck. `brightness` and `contrast` describe a picture."""

MAX_COLUMNS: Final = 256
"""The most columns watched per tensor. A wider tensor is sampled at evenly spaced columns."""
MAX_CLASSES: Final = 32
"""The most classes whose probabilities are watched one by one."""
WORD_CATEGORIES: Final = 100
"""Strings are hashed into this many categories."""
MAX_COLOUR_CHANNELS: Final = 4
MAX_PICTURE_SIDE: Final = 256
"""A larger picture is sampled at evenly spaced pixels."""


class Feature(str):
    """The name of a feature, which also knows its kind. A plain string names a reading."""

    kind: FeatureKind

    def __new__(cls, name: str, kind: FeatureKind) -> Feature:
        feature = super().__new__(cls, name)
        feature.kind = kind
        return feature


def kind_of(name: str) -> FeatureKind:
    return name.kind if isinstance(name, Feature) else "reading"


def features_of(signature: Signature, inputs: Mapping[str, Array], first_output: Array) -> dict[str, Array]:
    """Return the watched features by name, each with one value per row: a float, or an integer for a category.

    Time columns are left out, since they always drift, and so are the tokens of a text.
    """
    of_inputs = {} if signature.text else _input_features(signature, inputs)
    if is_classifier(signature):
        return _class_features(signature, first_output) | of_inputs
    of_output: dict[str, Array] = {
        # A forecast may have the name of the column that it forecasts.
        Feature(f"{name} (output)" if name in of_inputs else name, "output"): values
        for name, values in _column_features(signature.outputs[0], first_output, ()).items()
    }
    return of_output | of_inputs


def object_detector_features(signature: Signature, inputs: Mapping[str, Array]) -> dict[str, Array]:
    """Return the features of a detector's pictures. Its answers are not watched, because objects come and go."""
    spec = signature.inputs[0]
    pictures = _as_pictures(spec, inputs[spec.name])
    if pictures is None:
        return _input_features(signature, inputs)
    image = signature.accepted_image
    is_padded = image is not None and image.fit == "pad"
    rows = [_picture_features(spec, (_without_bars(picture) if is_padded else picture)[None]) for picture in pictures]
    return {name: np.concatenate([row[name] for row in rows]) for name in rows[0]}


def _without_bars(picture: Array) -> Array:
    """Cut off the padding of a picture (channels, height, width), since grey bars give a black frame a contrast."""
    differs = (picture != picture[:, -1:, -1:]).any(0)
    lines, columns = np.flatnonzero(differs.any(1)), np.flatnonzero(differs.any(0))
    if not len(lines):
        return picture
    return picture[:, lines[0] : lines[-1] + 1, columns[0] : columns[-1] + 1]


def _input_features(signature: Signature, inputs: Mapping[str, Array]) -> dict[str, Array]:
    features: dict[str, Array] = {}
    columns_by_input = {spec.name: columns for spec, columns in column_inputs(signature)}
    for spec in signature.inputs:
        array = inputs[spec.name]
        if signature.sound:  # the samples are no columns, and their spread is the loudness
            features |= _column_features(replace(spec, shape=(-1, -1)), array, ())
        elif (pictures := _as_pictures(spec, array)) is not None:
            features |= _picture_features(spec, pictures)
        else:
            features |= _column_features(spec, array, columns_by_input.get(spec.name, ()))
    return features


def _class_features(signature: Signature, scores: Array) -> dict[str, Array]:
    probabilities = class_probabilities(scores, signature.probabilities)
    features: dict[str, Array] = {
        Feature("predicted class", "output"): scores.argmax(1),
        Feature("top probability", "probability"): probabilities.max(1),
    }
    step = math.ceil(len(signature.classes) / MAX_CLASSES)
    for name, values in zip(signature.classes[::step], probabilities.T[::step], strict=True):
        features[Feature(f"probability of {name}", "probability")] = values
    return features


def _as_pictures(spec: TensorSpec, array: Array) -> Array | None:
    """Return the rows as (rows, channels, height, width), or None if they are no pictures.

    The declared shape decides, so that requests of all sizes give the same features.
    """
    if len(spec.shape) != 4 or spec.datatype == "BYTES":
        return None
    for channel_axis, sides in ((1, spec.shape[2:]), (3, spec.shape[1:3])):
        if 1 <= spec.shape[channel_axis] <= MAX_COLOUR_CHANNELS and 1 not in sides:
            return np.moveaxis(array, channel_axis, 1)
    return None


def _picture_features(spec: TensorSpec, pictures: Array) -> dict[str, Array]:
    """Return the contrast, the brightness of each channel, and how the light is distributed over the picture."""
    line_step, column_step = (math.ceil(side / MAX_PICTURE_SIDE) for side in pictures.shape[2:])
    pictures = pictures[:, :, ::line_step, ::column_step]
    _, channels, height, width = pictures.shape
    with np.errstate(all="ignore"):
        pixels = pictures.astype(np.float32, copy=False)
        brightness = pixels.mean((2, 3), dtype=float)
        contrast = pixels.std((2, 3), dtype=float).mean(1)
        by_line = pixels.mean((1, 3), dtype=float)
        by_column = pixels.mean((1, 2), dtype=float)
        overall = brightness.mean(1)
        edges = {
            "top": by_line[:, : math.ceil(height / 4)].mean(1) - overall,
            "bottom": by_line[:, -math.ceil(height / 4) :].mean(1) - overall,
            "left": by_column[:, : math.ceil(width / 4)].mean(1) - overall,
            "right": by_column[:, -math.ceil(width / 4) :].mean(1) - overall,
        }
    features: dict[str, Array] = {Feature(f"contrast of {spec.name}", "contrast"): contrast}
    for channel, values in enumerate(brightness.T):
        name = f"{spec.name}[{channel}]" if channels > 1 else spec.name
        features[Feature(f"brightness of {name}", "brightness")] = values
    for edge, values in edges.items():
        features[Feature(f"brightness at the {edge} of {spec.name}", "brightness")] = values
    return features


def _column_features(spec: TensorSpec, array: Array, columns: Sequence[ServedColumn]) -> dict[str, Array]:
    """Return the features of each watched column, which is a position along the tensor's second axis.

    If the tensor has further axes, as a sensor's window has, a column gives its mean and its standard deviation over
    them. A tensor without a fixed second axis counts as one column, and strings are hashed into categories.
    """
    width = max(1, spec.shape[1]) if len(spec.shape) > 1 else 1
    step = math.ceil(width / MAX_COLUMNS)
    sampled = array.reshape(len(array), width, -1)[:, ::step]
    if len(columns) != width:
        columns = [ServedColumn(f"{spec.name}[{index}]" if width > 1 else spec.name) for index in range(width)]
    names = {index: column.name for index, column in enumerate(columns[::step]) if column.kind != "time"}
    if array.dtype == object:
        first_words = sampled[:, :, 0] if sampled.size else np.full(sampled.shape[:2], "")
        categories = np.array([[zlib.crc32(word.encode()) % WORD_CATEGORIES for word in row] for row in first_words])
        return {name: categories[:, index] for index, name in names.items()}
    with np.errstate(all="ignore"):
        means = sampled.sum(2, dtype=float) / sampled.shape[2]
        features = {name: means[:, index] for index, name in names.items()}
        if math.prod(spec.shape[2:]) != 1 or -1 in spec.shape[1:]:
            deviations = np.sqrt(np.square(sampled - means[:, :, None]).sum(2) / sampled.shape[2])
            features |= {Feature(f"spread of {name}", "derived"): deviations[:, index] for index, name in names.items()}
    return features
