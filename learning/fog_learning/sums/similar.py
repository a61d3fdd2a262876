"""Divides a node's examples into groups of similar ones, which are all that the rounds of `kmeans` see of them."""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.sums.base import Reader, batches_of

MAX_GROUPS: Final = 64
SAMPLE_VALUES: Final = 1 << 20
"""The cuts are chosen on a sample with about this many values."""
POWER_STEPS: Final = 8


def similar_groups(read: Reader, count: int, width: int) -> Array:
    """Return the group of each example. The group that gains most is cut in two, as long as both parts are large enough."""
    rng = np.random.default_rng(0)
    sample = read(np.sort(rng.permutation(count)[: SAMPLE_VALUES // width]))
    scale = 1 / sample.std(0).clip(1e-6)
    parts = [sample * scale]
    best = [_best_cut(parts[0], rng)]
    cuts: list[tuple[int, Array, float]] = []
    while len(parts) < MAX_GROUPS:
        group = int(np.argmax([gain for gain, _, _ in best]))
        gain, direction, threshold = best[group]
        if gain <= 0:
            break
        is_beyond = parts[group] @ direction > threshold
        parts[group], new_part = parts[group][~is_beyond], parts[group][is_beyond]
        parts.append(new_part)
        best[group] = _best_cut(parts[group], rng)
        best.append(_best_cut(new_part, rng))
        cuts.append((group, direction * scale, threshold))
    groups = np.zeros(count, np.int64)
    for rows in batches_of(count, width):
        features = read(rows)
        for new_group, (group, direction, threshold) in enumerate(cuts, 1):
            groups[rows[(groups[rows] == group) & (features @ direction > threshold)]] = new_group
    return groups


def _best_cut(points: Array, rng: np.random.Generator) -> tuple[float, Array, float]:
    """Return by how much a cut across the points' main direction lowers their error, that direction, and the place."""
    centred, direction = points - points.mean(0), rng.normal(size=points.shape[1])
    for _ in range(POWER_STEPS):
        direction = centred @ direction @ centred
        direction /= max(float(np.linalg.norm(direction)), 1e-30)
    places = np.sort(centred @ direction)
    sizes = np.arange(MIN_EXAMPLES, len(places) - MIN_EXAMPLES + 1)
    sizes = sizes[places[sizes] - places[sizes - 1] > 1e-6]  # rounding must not decide on which side a point lies
    if not len(sizes):
        return 0.0, direction, 0.0
    gains = np.square(places.cumsum()[sizes - 1]) * len(places) / (sizes * (len(places) - sizes))
    size = sizes[gains.argmax()]
    return float(gains.max()), direction, float(places[size - 1 : size + 1].mean() + points.mean(0) @ direction)
