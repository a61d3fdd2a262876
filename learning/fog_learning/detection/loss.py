"""Says what each cell of a photo should give, and computes the loss of a detector's outputs with its gradient."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from fog_learning.array_type import Array
from fog_learning.detection.head import cell_centres, sigmoid
from fog_learning.models.detector import MAX_LOG_DISTANCE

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
