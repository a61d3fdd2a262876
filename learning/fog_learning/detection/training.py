"""Trains a detector's head for one round on one node's photos."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import ceil
from typing import Any, Final

import numpy as np

from fog_learning.data.random_streams import stream
from fog_learning.detection.head import HeadPass
from fog_learning.detection.loss import class_weights, photo_loss
from fog_learning.models.boxes import Array
from fog_learning.models.spec import ModelSpec

MIN_EPOCH_PHOTOS: Final = 48
"""A node with fewer photos goes through them several times in an epoch."""
MOMENTUM: Final = 0.8
MUON = 1
DECAY = 0.0


def train_round(
    spec: ModelSpec,
    weights: Mapping[str, Array],
    features: Any,
    labels: Any,
    *,
    round_number: int,
    rounds: int,
    epochs: float,
    batch_size: int,
    lr: float,
    seed: tuple[int, ...],
    between_steps: Callable[[], object],
) -> tuple[dict[str, Array], float]:
    """Return the weights after this round, and the mean loss of its steps. The arguments stay unchanged.

    `features` gives the rows for an array of indices, and `labels` has the objects of each photo. `round_number` counts
    from 1 to `rounds`.
    """
    trained = {name: np.array(values, np.float32) for name, values in weights.items()}
    if not len(labels):
        return trained, 0.0
    rng = stream("detector", round_number, *seed)
    batches = _batches(len(labels), epochs, batch_size, rng)
    weight_of_class = class_weights(labels, spec.classes)
    objects_per_photo = max(1.0, sum(float(weight_of_class[y[:, 4].astype(int)].sum()) for y in labels) / len(labels))
    optimiser = _Optimiser(trained)
    rate = lr * min(1.0, 2 * max(1, rounds + 1 - round_number) / max(1, rounds))
    losses = []
    for batch in batches:
        gradients = {name: np.zeros_like(values) for name, values in trained.items()}
        loss = 0.0
        for row, photo in zip(batch, np.asarray(features[batch]), strict=True):
            head = HeadPass(spec, trained, photo[None])
            loss_of_photo, output_gradient = photo_loss(head.outputs[0], labels[row], weight_of_class)
            loss += loss_of_photo
            for name, gradient in head.gradients(output_gradient[None]).items():
                gradients[name] += gradient
        optimiser.step(gradients, rate)
        losses.append(loss / (len(batch) * objects_per_photo))
        between_steps()
    return trained, float(np.mean(losses))


def _batches(photos: int, epochs: float, batch_size: int, rng: np.random.RandomState) -> list[Array]:
    count = ceil(epochs * max(photos, MIN_EPOCH_PHOTOS))
    order = np.concatenate([rng.permutation(photos) for _ in range(ceil(count / photos))])[:count]
    return np.array_split(order, ceil(count / batch_size))


class _Optimiser:
    def __init__(self, weights: dict[str, Array]) -> None:
        self._weights = weights
        self._means = {name: np.zeros_like(values) for name, values in weights.items()}
        self._squares = {name: np.zeros_like(values) for name, values in weights.items()}
        self._steps = 0

    def step(self, gradients: Mapping[str, Array], rate: float) -> None:
        self._steps += 1
        for name, gradient in gradients.items():
            mean, square = self._means[name], self._squares[name]
            mean += (1 - MOMENTUM) * (gradient - mean)
            if MUON and gradient.ndim > 1 and "output" not in name:
                matrix = (MOMENTUM * mean + (1 - MOMENTUM) * gradient).reshape(len(mean), -1)
                self._weights[name] *= 1 - DECAY * rate
                self._weights[name] -= MUON * rate * 10 * _orthogonalised(matrix).reshape(mean.shape)
            else:
                square += (gradient * gradient - square) / self._steps
                self._weights[name] -= rate / (1 - MOMENTUM**self._steps) * mean / (np.sqrt(square) + 1e-8)


def _orthogonalised(matrix: Array) -> Array:
    matrix = matrix / (np.linalg.norm(matrix) + np.float32(1e-12))
    for _ in range(5):
        gram = matrix @ matrix.T
        matrix = 3.4445 * matrix + (2.0315 * gram @ gram - 4.775 * gram) @ matrix
    return matrix
