"""Trains a detector's head for one round on one node's photos.

The optimiser gets far in the few steps of a round, and keeps nothing between rounds. It follows Muon (Jordan and
others, 2024): the step for a hidden layer is its averaged gradient with all singular values set to about 1, so that
rare features are learnt as fast as common ones.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import ceil
from typing import Any, Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.data.random_streams import stream
from fog_learning.detection.head import HeadPass
from fog_learning.detection.loss import class_weights, photo_loss
from fog_learning.models.detector import WEIGHT_PREFIX
from fog_learning.models.spec import ModelSpec

MOMENTUM: Final = 0.7
HIDDEN_RATE: Final = 10.0
"""The singular values of a hidden layer's step, as a multiple of the learning rate."""
OUTPUT_RATE: Final = 0.3
"""The root mean square of the step of the last layer and of a bias, as a multiple of the learning rate."""
NEWTON_SCHULZ: Final = (3.4445, -4.775, 2.0315)
"""The coefficients of x, x³ and x⁵ in a polynomial that takes singular values to about 1 when it is repeated."""
NEWTON_SCHULZ_STEPS: Final = 5
TINY: Final = 1e-12


MIN_EPOCH_PHOTOS: Final = 48
"""A node with fewer photos goes through them several times in an epoch."""
DROPOUT: Final = 0.15
"""The share of the features that is hidden from the head, anew for each photo. Cached features allow no other noise."""
FULL_STEP_LOSS: Final = 0.2
"""Steps shrink when the loss of a photo falls below this, as on a node whose photos are all empty.

The optimiser would otherwise take steps of full length however little there is to learn.
"""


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
    """Return the weights after this round, and the mean loss for an object. The arguments stay unchanged.

    `features` gives the rows for an array of indices, and `labels` has the objects of each photo. `round_number` counts
    from 1 to `rounds`.
    """
    trained = {name: np.array(values, np.float32) for name, values in weights.items()}
    if not len(labels):
        return trained, 0.0
    rng = stream("detector", round_number, *seed)
    weight_of_class = class_weights(labels, spec.classes)
    optimiser = Optimiser(trained)
    # The rate stays for half of the rounds, and then falls evenly.
    rate = lr * min(1.0, 2 * max(1, rounds + 1 - round_number) / max(1, rounds))
    losses = []
    for batch in _batches(len(labels), epochs, batch_size, rng):
        gradients = {name: np.zeros_like(values) for name, values in trained.items()}
        # One photo at a time stays in the processor's cache, and the memory does not grow with the batch.
        for row, photo in zip(batch, np.asarray(features[batch]), strict=True):
            factors = (rng.rand(len(photo), 1, 1) >= DROPOUT).astype(np.float32) / (1 - DROPOUT)
            head = HeadPass(spec, trained, (photo * factors)[None])
            loss, output_gradient = photo_loss(head.outputs[0], labels[row], weight_of_class)
            losses.append(loss)
            for name, gradient in head.gradients(output_gradient[None]).items():
                gradients[name] += gradient
        optimiser.step(gradients, rate * min(1.0, float(np.mean(losses)) / FULL_STEP_LOSS))
        between_steps()
    object_weights = sum(float(weight_of_class[objects[:, 4].astype(np.int64)].sum()) for objects in labels)
    return trained, float(np.mean(losses)) / max(1.0, object_weights / len(labels))


def step_count(photos: int, epochs: float, batch_size: int) -> int:
    """Return the number of steps that `train_round` takes."""
    return ceil(_photo_count(photos, epochs) / batch_size)


def _photo_count(photos: int, epochs: float) -> int:
    return ceil(epochs * max(photos, MIN_EPOCH_PHOTOS)) if photos else 0


def _batches(photos: int, epochs: float, batch_size: int, rng: np.random.RandomState) -> list[Array]:
    count = _photo_count(photos, epochs)
    order = np.concatenate([rng.permutation(photos) for _ in range(ceil(count / photos))])[:count]
    return np.array_split(order, step_count(photos, epochs, batch_size))


class Optimiser:
    """Changes `weights` in place."""

    def __init__(self, weights: dict[str, Array]) -> None:
        self._weights = weights
        self._means = {name: np.zeros_like(values) for name, values in weights.items()}

    def step(self, gradients: Mapping[str, Array], rate: float) -> None:
        for name, gradient in gradients.items():
            mean = self._means[name]
            mean *= MOMENTUM
            mean += gradient
            direction = MOMENTUM * mean + gradient
            direction /= float(np.linalg.norm(direction)) + TINY
            if direction.ndim > 1 and name != f"{WEIGHT_PREFIX}output.weight":
                self._weights[name] -= rate * HIDDEN_RATE * _orthogonalised(direction)
            else:
                # The tensor is scaled as a whole, so the weights of a class that this node lacks hardly move.
                self._weights[name] -= rate * OUTPUT_RATE * direction.size**0.5 * direction


def _orthogonalised(kernel: Array) -> Array:
    """Bring the singular values of a kernel, whose norm is at most 1, near to 1."""
    linear, cubic, quintic = NEWTON_SCHULZ
    matrix = kernel.reshape(len(kernel), -1)
    # The polynomial is applied to the small Gram matrix, so that the wide one is multiplied only twice.
    gram = matrix @ matrix.T
    product = identity = np.eye(len(gram), dtype=gram.dtype)
    for _ in range(NEWTON_SCHULZ_STEPS):
        factor = linear * identity + cubic * gram + quintic * gram @ gram
        gram = factor @ gram @ factor
        product = factor @ product
    return np.asarray(product @ matrix).reshape(kernel.shape)
