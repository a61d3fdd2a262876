"""Turns the rows (single examples) that a model has answered into the features that are watched for drift."""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal

import numpy as np

from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_learning.data.requests.served_columns import column_inputs
from fog_learning.serving.inference.checks import is_classifier
from fog_learning.serving.inference.scores import class_probabilities

Array = np.ndarray[Any, Any]
FeatureKind = Literal["reading", "derived", "probability", "brightness", "contrast"]
"""A `reading` comes straight from a sensor, so it can be stuck. `brightness` and `contrast` describe a picture."""

MAX_COLUMNS: Final = 256
"""The most columns watched per tensor. A wider tensor is sampled at evenly spaced columns."""
MAX_CLASSES: Final = 32
"""The most classes whose probabilities are watched one by one."""
WORD_CATEGORIES: Final = 100
MAX_COLOUR_CHANNELS: Final = 4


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
    if is_classifier(signature):
        features = _class_features(signature, first_output)
    else:
        outputs = _column_features(signature.outputs[0], first_output, ())
        features = {Feature(name, "derived"): values for name, values in outputs.items()}
    if signature.text:
        return features
    columns_by_input = {spec.name: columns for spec, columns in column_inputs(signature)}
    for spec in signature.inputs:
        array = inputs[spec.name]
        if (pictures := _as_pictures(array)) is not None:
            features |= _picture_features(spec, pictures)
        else:
            features |= _column_features(spec, array, columns_by_input.get(spec.name, ()))
    return features


def _class_features(signature: Signature, scores: Array) -> dict[str, Array]:
    probabilities = class_probabilities(scores, signature.probabilities)
    features: dict[str, Array] = {
        "predicted class": scores.argmax(1),
        Feature("top probability", "probability"): probabilities.max(1),
    }
    step = math.ceil(len(signature.classes) / MAX_CLASSES)
    for name, values in zip(signature.classes[::step], probabilities.T[::step], strict=True):
        features[Feature(f"probability of {name}", "probability")] = values
    return features


def _as_pictures(array: Array) -> Array | None:
    """Return the rows as (rows, channels, height, width), or None if they are no pictures."""
    if array.ndim != 4 or array.dtype == object or min(sorted(array.shape[1:])[1:]) <= 1:
        return None
    if array.shape[1] <= MAX_COLOUR_CHANNELS:
        return array
    return np.moveaxis(array, 3, 1) if array.shape[3] <= MAX_COLOUR_CHANNELS else None


def _picture_features(spec: TensorSpec, pictures: Array) -> dict[str, Array]:
    """Return the contrast, the brightness of each channel, and how the light is distributed over the picture."""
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
        features[Feature(f"{spec.name}[{channel}]" if channels > 1 else spec.name, "brightness")] = values
    for edge, values in edges.items():
        features[Feature(f"{edge} of {spec.name}", "brightness")] = values
    return features


def _column_features(spec: TensorSpec, array: Array, columns: Sequence[ServedColumn]) -> dict[str, Array]:
    """Return the features of each watched column, which is a position along the tensor's second axis.

    If the tensor has further axes, as a sensor's window has, a column gives its mean and its standard deviation over
    them. A tensor without a fixed second axis counts as one column, and strings are hashed into categories.
    """
    width = max(1, spec.shape[1]) if len(spec.shape) > 1 else 1
    step = math.ceil(width / MAX_COLUMNS)
    sampled = array.reshape(len(array), width, -1)[:, ::step]
    columns = columns or [ServedColumn(f"{spec.name}[{index}]" if width > 1 else spec.name) for index in range(width)]
    names = {index: column.name for index, column in enumerate(columns[::step]) if column.kind != "time"}
    if array.dtype == object:
        categories = np.array(
            [[zlib.crc32(word.encode()) % WORD_CATEGORIES for word in row] for row in sampled[:, :, 0]]
        )
        return {name: categories[:, index] for index, name in names.items()}
    with np.errstate(all="ignore"):
        means = sampled.sum(2, dtype=float) / sampled.shape[2]
        features = {name: means[:, index] for index, name in names.items()}
        if math.prod(spec.shape[2:]) != 1 or -1 in spec.shape[1:]:
            deviations = np.sqrt(np.square(sampled - means[:, :, None]).sum(2) / sampled.shape[2])
            features |= {Feature(f"spread of {name}", "derived"): deviations[:, index] for index, name in names.items()}
    return features
