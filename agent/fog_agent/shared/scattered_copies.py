"""Finds near copies that arrive at any time, such as one input that is sent again with a little noise. It does no I/O.

Closeness alone proves nothing, since in a table with two columns every row has close neighbours. Copies are close to
each other, and far closer than to the next input. Distances are those of near_copies.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Final

import numpy as np

from fog_agent.shared.near_copies import SAME_SCENE, Array, Sketch, standardised

OUTLINE_VALUES: Final = 32
SAMPLE_ROWS: Final = 256
MIN_GAP: Final = 9
"""The next input is at least so many times as far as the farthest copy."""
CHANCE_OF_GAP: Final = 0.04
"""After one or two neighbours, chance leaves wide gaps too. A gap must be so wide that this is as rare as that."""
MAX_SHARE_OF_COPIES: Final = 0.1
MAX_SHARE_OF_CLOSE_PAIRS: Final = 0.05
"""If more pairs of inputs are close, the store holds a few kinds of parts, and each part is an example."""


def outline_of(sketch: Sketch) -> Array:
    """Reduce a sketch to a few sums with random signs, which roughly keep the distances between inputs."""
    values = sketch.cells.ravel()
    if len(values) > OUTLINE_VALUES:
        sums, signs = _projection(len(values))
        values = np.bincount(sums, signs * values)
    # A picture stays one channel, or the noise in its empty parts would weigh as much as its content.
    return values[None] if len(sketch.cells) == 1 else values[:, None]


@lru_cache(maxsize=4)
def _projection(length: int) -> tuple[Array, Array]:
    rng = np.random.default_rng(0)
    return rng.permutation(length) % OUTLINE_VALUES, rng.choice([-1.0, 1.0], length)


def earlier_copies(outlines: Sequence[Array], rows: Sequence[int]) -> Iterator[tuple[int, list[int]]]:
    """Yield each of `rows` that has near copies among the outlines before it, with their indices in order."""
    sample = list(range(0, len(outlines), 1 + len(outlines) // SAMPLE_ROWS))
    points = standardised(np.array(outlines), len(outlines), sample)
    value_count = points.shape[1]
    if not value_count:
        return
    points = points / np.sqrt(2 * value_count)
    norms = (points**2).sum(1)
    close_pairs = norms[sample, None] + norms[sample] - 2 * points[sample] @ points[sample].T < SAME_SCENE
    if value_count > 1 and close_pairs.mean() - 1 / len(sample) > MAX_SHARE_OF_CLOSE_PAIRS:
        return
    max_copies = int(MAX_SHARE_OF_COPIES * len(points))
    # Columns often depend on each other, so the inputs are taken to vary in no more than two ways.
    min_gaps = np.maximum(MIN_GAP, CHANCE_OF_GAP ** (-2 / min(value_count, 2) / np.arange(1, max_copies + 1)))
    for row in rows:
        distances = norms[row] + norms - 2 * (points @ points[row])
        distances[row] = np.inf
        if not (distances[:row] < SAME_SCENE).any():
            continue
        nearest = np.sort(distances)[: max_copies + 1].clip(1e-12)
        before_gaps = nearest[:-1][(nearest[:-1] < SAME_SCENE) & (nearest[1:] > min_gaps * nearest[:-1])]
        if len(before_gaps) and (copies := np.flatnonzero(distances[:row] <= before_gaps[-1]).tolist()):
            yield row, copies
