"""Finds where in a photo an anomaly is, from the scores of its patches.

A box is (left, top, right, bottom), here in fractions of the model's input.
"""

from __future__ import annotations

import numpy as np

from fog_learning.array_type import Array
from fog_learning.models.layers import Shape


def patch_boxes(grid: Shape) -> Array:
    """Return the (patches, 4) boxes of a grid of (rows, columns), row by row."""
    rows, columns = grid
    top, left = np.indices(grid).reshape(2, -1)
    return np.stack([left / columns, top / rows, (left + 1) / columns, (top + 1) / rows], 1)


def worst_region_boxes(patch_scores: Array) -> Array:
    """Return the box around the worst region of each (rows, columns) map, as (examples, 4).

    The region spreads from the worst patch to neighbours that score nearer to it than to the photo's mean.
    """
    grid = patch_scores.shape[1:]
    boxes = patch_boxes(grid)
    result = np.empty((len(patch_scores), 4))
    for index, scores in enumerate(patch_scores):
        is_high = scores > (scores.max() + scores.mean()) / 2
        region = np.zeros(grid, bool)
        region.flat[scores.argmax()] = True
        for _ in range(max(grid)):
            region |= is_high & np.lib.stride_tricks.sliding_window_view(np.pad(region, 1), (3, 3)).any((2, 3))
        members = boxes[region.ravel()]
        result[index] = (*members[:, :2].min(0), *members[:, 2:].max(0))
    return result
