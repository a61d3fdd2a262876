"""Trains a detector's head for one round on one node's photos.

The optimiser gets far in the few steps of a round, and keeps nothing between rounds. It follows Muon (Jordan and
others, 2024): the step for a hidden layer is its averaged gradient with all singular values set to about 1, so that
rare features are learnt as fast as common ones.

It also says what each cell of a photo should give, and computes the loss of a detector's outputs with its gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import ceil
from typing import Any, Final, NamedTuple

import numpy as np

from fog_learning.array_type import Array
from fog_learning.data.random_streams import stream
from fog_learning.detection.head import HeadPass, cell_centres, sigmoid
from fog_learning.models.detector import MAX_LOG_DISTANCE, WEIGHT_PREFIX
from fog_learning.models.spec import ModelSpec

SPREAD: Final = 0.13
"""The standard deviation of the bell around an object's centre, as a share of the object's width and height."""
MIN_SPREAD_CELLS: Final = 0.4
MIN_DISTANCE: Final = -0.75
"""The distance to an edge is negative for a cell outside the box, and must stay above -1."""
MIN_HEAT: Final = 0.05
"""Cells where the bell is lower are background."""
BOX_WEIGHT: Final = 3.0
MAX_CLASS_WEIGHT: Final = 5.0
FULL_WEIGHT_MASS: Final = 4.0
"""The scores of an object with more heat than this count less for each cell, so that it does not drown small ones."""


class Targets(NamedTuple):
    """The cells of one photo that belong to an object."""

    cells: Array
    classes: Array
    heat: Array
    """The score that the cell should give. It is 1 at the object's centre."""
    log_distances: Array
    mass: Array
    """The sum of the heat of the cell's object."""


def assign_cells(objects: Array, rows: int, columns: int) -> Targets:
    """Give each cell to the object whose bell is highest there. `objects` is a photo's label, as in `Dataset`."""
    centres = cell_centres(rows, columns)
    boxes = objects[:, :4] * np.array([columns, rows] * 2, np.float32)
    middles = (boxes[:, :2] + boxes[:, 2:]) / 2
    spreads = np.maximum(SPREAD * (boxes[:, 2:] - boxes[:, :2]), MIN_SPREAD_CELLS)
    heat: Array = np.zeros((rows, columns), np.float32)
    owners: Array = np.zeros((rows, columns), np.int64)
    across, down = (_bells(count, middles[:, axis], spreads[:, axis]) for axis, count in enumerate((columns, rows)))
    # Small objects come last, and so win a cell that is the centre of two.
    for index in np.argsort(-spreads.prod(1), kind="stable"):
        bell = down[index, :, None] * across[index]
        owners[bell >= heat] = index
        np.maximum(heat, bell, out=heat)
    cells = np.flatnonzero(heat > MIN_HEAT)
    owners, heat = owners.ravel()[cells], heat.ravel()[cells]
    distances = np.hstack([centres[cells] - boxes[owners, :2], boxes[owners, 2:] - centres[cells]])
    log_distances = np.log1p(np.maximum(distances, MIN_DISTANCE))
    mass = np.bincount(owners, heat)[owners].astype(np.float32)
    return Targets(cells, objects[owners, 4].astype(np.int64), heat, log_distances, mass)


def _bells(count: int, middles: Array, spreads: Array) -> Array:
    """Return each object's bell along one axis, scaled so that it is 1 at the nearest cell."""
    squares = ((np.arange(count, dtype=np.float32) + 0.5 - middles[:, None]) / spreads[:, None]) ** 2
    return np.asarray(np.exp(-np.minimum(squares - squares.min(1, keepdims=True), 40) / 2))


def class_weights(labels: Sequence[Array], classes: int) -> Array:
    """Return a weight for each class, which is larger for one that is rare in these labels."""
    counts = np.zeros(classes)
    for objects in labels:
        counts += np.bincount(objects[:, 4].astype(np.int64), minlength=classes)
    weights = np.where(counts > 0, np.sqrt(counts.max() / np.maximum(counts, 1)).clip(None, MAX_CLASS_WEIGHT), 1)
    return np.asarray(weights, np.float32)


def photo_loss(outputs: Array, objects: Array, weights: Array) -> tuple[float, Array]:
    """Return the loss of one photo's outputs, summed over its objects, and its gradient."""
    rows, columns, width = outputs.shape
    targets = assign_cells(objects, rows, columns)
    flat = outputs.reshape(-1, width)
    gradient = np.zeros_like(flat)
    wanted = np.zeros_like(flat[:, 4:])
    wanted[targets.cells, targets.classes] = targets.heat
    score_weights = np.tile(weights, (len(flat), 1))
    score_weights[targets.cells] *= np.sqrt(np.minimum(FULL_WEIGHT_MASS / targets.mass, 1))[:, None]
    score_losses, score_gradient = score_loss(flat[:, 4:], wanted)
    gradient[:, 4:] = score_weights * score_gradient
    box_weights = BOX_WEIGHT * weights[targets.classes] * targets.heat / targets.mass
    box_losses, box_gradient = box_loss(flat[targets.cells, :4], targets.log_distances)
    gradient[targets.cells, :4] = box_weights[:, None] * box_gradient
    loss = (score_weights * score_losses).sum() + box_weights @ box_losses
    return float(loss), gradient.reshape(outputs.shape)


def score_loss(logits: Array, wanted: Array) -> tuple[Array, Array]:
    """Return the cross-entropy times the squared error, in which plain background counts little, and its gradient."""
    scores = sigmoid(logits.clip(-12, None))
    errors = scores - wanted
    entropy = np.maximum(logits, 0) - logits * wanted - np.log(np.maximum(scores, 1 - scores))
    squares = errors * errors
    return squares * entropy, errors * (squares + 2 * entropy * scores * (1 - scores))


def box_loss(log_distances: Array, wanted: Array) -> tuple[Array, Array]:
    """Return minus the logarithm of each intersection over union, and its gradient.

    Both boxes are taken a cell wider all round, so they always overlap.
    """
    given, true = np.exp(log_distances.clip(-MAX_LOG_DISTANCE, MAX_LOG_DISTANCE)), np.exp(wanted)
    given_sides, true_sides, shared_sides = (d[:, :2] + d[:, 2:] for d in (given, true, np.minimum(given, true)))
    shared = shared_sides.prod(1, keepdims=True)
    union = given_sides.prod(1, keepdims=True) + true_sides.prod(1, keepdims=True) - shared
    other_side = [1, 0, 1, 0]
    shared_gradient = shared_sides[:, other_side] * (given < true)
    union_gradient = given_sides[:, other_side] - shared_gradient
    return np.log(union / shared)[:, 0], given * (union_gradient / union - shared_gradient / shared)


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
