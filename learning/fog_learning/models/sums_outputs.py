"""The forward pass of the models from sums, with numpy. `sums.py` describes their architectures."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fog_learning.array_type import Array
from fog_learning.models.layers import Spectral
from fog_learning.models.spec import ModelSpec
from fog_learning.models.spectral import spectral_features
from fog_learning.models.sums import (
    CENTRES,
    LINEAR_BIAS,
    LINEAR_WEIGHT,
    RANDOM_BIAS,
    RANDOM_WEIGHT,
    WORST_PATCHES,
    has_patches,
)
from fog_learning.models.unknown import CLASS_MEANS, WHITENING


def features_of(spec: ModelSpec, x: Array) -> Array:
    """Return the features of scaled examples, as (examples, features) or (examples, patches, features)."""
    if has_patches(spec):
        return x.reshape(len(x), x.shape[1], -1).transpose(0, 2, 1)
    return spectral_features(x) if isinstance(spec.blocks[0].layers[0], Spectral) else x.reshape(len(x), -1)


def outputs_of(weights: Mapping[str, Array], features: Array) -> Array:
    """Return the model's (examples, outputs): class scores, scaled targets, or distances to the nearest centre."""
    features = linear_outputs(weights, with_random_features(weights, features))
    if CENTRES not in weights:
        return features
    return squared_distances(features, weights[CENTRES]).min(-1).reshape(len(features), -1)


def with_random_features(weights: Mapping[str, Array], features: Array) -> Array:
    """Return the features after the layer that adds random ones, or unchanged if the model has none."""
    if RANDOM_WEIGHT not in weights:
        return features
    return np.asarray((features @ weights[RANDOM_WEIGHT].T + weights[RANDOM_BIAS]).clip(0))


def linear_outputs(weights: Mapping[str, Array], features: Array) -> Array:
    """Return the features after the linear layer, or unchanged if the model has none."""
    if LINEAR_WEIGHT not in weights:
        return features
    return np.asarray(features @ weights[LINEAR_WEIGHT].T + weights[LINEAR_BIAS])


def squared_distances(points: Array, centres: Array) -> Array:
    """Return the mean squared difference between each point (…, features) and each centre, as (…, centres)."""
    squares = np.square(points).sum(-1, keepdims=True) - 2 * points @ centres.T + np.square(centres).sum(1)
    return np.asarray(squares.clip(0) / points.shape[-1])


def anomaly_scores(distances: Array) -> Array:
    """Return the score of each example from the outputs of `kmeans`."""
    return np.asarray(np.sort(distances, 1)[:, -WORST_PATCHES:].mean(1))


def novelties(weights: Mapping[str, Array], features: Array) -> Array:
    """Return for each example a value that exceeds 1 if it is `unknown`."""
    return np.asarray(squared_distances(features @ weights[WHITENING], weights[CLASS_MEANS]).min(1) * features.shape[1])
