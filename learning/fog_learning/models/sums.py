"""The architectures of the models that are fixed by sums. `sums_outputs.py` computes them.

Both have one block, whose first layer turns an example into features. `ridge` then has a linear layer, before which a
fixed layer may add random features. `kmeans` gives the distance to the nearest centre: one for an example, or one for
each patch of a photo. With a pretrained base, the spec describes only what follows the base.
"""

from __future__ import annotations

from math import prod
from typing import Final

from fog_common.errors import ConfigError
from fog_learning.job.model_traits import KMEANS, RIDGE
from fog_learning.job.pretrained import pinned_or_refuse
from fog_learning.job.sums import RidgeParameters, SumsParameters
from fog_learning.models.layers import Flatten, Linear, NearestCentre, Relu, Shape, Spectral
from fog_learning.models.spec import Block, ModelSpec
from fog_learning.models.spectral_layout import MIN_LENGTH

MAX_FEATURES: Final = 4096
"""The sums grow with the square of the features, and have 67 MB at this limit."""
CENTRE_COUNT: Final = 16
PATCH_CENTRE_COUNT: Final = 256
WORST_PATCHES: Final = 3
"""A photo's anomaly score is the mean distance of this many patches, those furthest from any centre."""

LINEAR_WEIGHT, LINEAR_BIAS, CENTRES = "head.linear.weight", "head.linear.bias", "head.centres.weight"
"""The names of the tensors. In `kmeans`, the linear layer whitens the features, and the centres are whitened too."""
RANDOM_WEIGHT, RANDOM_BIAS = "head.random.weight", "head.random.bias"
"""The layer whose outputs, after a ReLU, are the values followed by the random features."""


def ridge_spec(parameters: RidgeParameters, input_shape: Shape, classes: int) -> ModelSpec:
    if parameters.source:
        input_shape = (pinned_or_refuse(parameters.source, parameters.base).width,)
    features = _feature_layer(parameters, input_shape)
    layers = (features, *_random_layers(parameters, features, input_shape), Linear("linear", classes))
    return ModelSpec(RIDGE, input_shape, classes, (Block("head", layers),))


def _random_layers(parameters: RidgeParameters, features: Flatten | Spectral, shape: Shape) -> list[Linear | Relu]:
    if not parameters.random_features:
        return []
    if parameters.source or isinstance(features, Spectral):
        raise ConfigError(
            "random_features combine plain values, and not spectral or pretrained features; remove the key"
        )
    width = prod(shape) + parameters.random_features
    if width > MAX_FEATURES:
        raise ConfigError(
            f"{prod(shape)} values and {parameters.random_features} random_features are more than the {MAX_FEATURES} "
            "features that a model from sums takes; lower random_features"
        )
    return [Linear("random", width), Relu()]


def kmeans_spec(parameters: SumsParameters, input_shape: Shape, classes: int) -> ModelSpec:
    if parameters.source:
        base = pinned_or_refuse(parameters.source, parameters.base)
        if base.grid:
            block = Block("head", (NearestCentre("centres", PATCH_CENTRE_COUNT),))
            return ModelSpec(KMEANS, (base.width, *base.grid), prod(base.grid), (block,))
        input_shape = (base.width,)
    features = _feature_layer(parameters, input_shape)
    (width,) = features.output(input_shape)
    layers = (features, Linear("linear", width), NearestCentre("centres", CENTRE_COUNT))
    return ModelSpec(KMEANS, input_shape, 1, (Block("head", layers),))


def _feature_layer(parameters: SumsParameters, shape: Shape) -> Flatten | Spectral:
    is_signal = len(shape) == 2 and shape[1] >= MIN_LENGTH
    is_spectral = is_signal if parameters.features == "auto" else parameters.features == "spectral"
    layer = Spectral() if is_spectral else Flatten()
    (width,) = layer.output(shape)
    if width > MAX_FEATURES:
        if len(shape) == 3:
            remedy = "for photos, set `model.source: facebook/dinov2-small`"
        else:
            remedy = "use fewer columns, fewer words in them or shorter windows, or another model such as mlp"
        if len(shape) == 1:
            remedy += f"; for WAV files, set `model.input_shape: [1, {shape[0]}]`"
        raise ConfigError(
            f"examples of shape {shape} give {width} features, and a model from sums takes {MAX_FEATURES}; {remedy}"
        )
    return layer


def has_patches(spec: ModelSpec) -> bool:
    """Whether the model judges each patch of a photo. Its input then has the shape (features, rows, columns)."""
    return isinstance(spec.blocks[0].layers[0], NearestCentre)


def feature_count(spec: ModelSpec) -> int:
    """Return the number of features that are summed, including the random ones."""
    return spec.input_shape[0] if has_patches(spec) else spec.parameter_shapes()[LINEAR_WEIGHT][1]
