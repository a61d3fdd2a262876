"""Changes photos before they are summed, so that no sum gives one of them away, nor the difference of two sums.

What only a few photos show at a place, such as a person, fades into the usual there. The rest gets random weights
and noise. These nearly cancel in a mean, but outweigh the one photo by which two sums differ.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np
from blake3 import blake3

from fog_learning.array_type import Array
from fog_learning.job.sums import MIN_EXAMPLES

RARE_ALLOWANCE: Final = 10
"""A patch fades as far as it lies further out than the fifth furthest at its place, or the middle one. Among few photos
that is an ordinary patch, so the limit rises by the share that this number makes up of them.
"""
NOISE_PHOTOS: Final = 2
"""The weights and the noise each move a sum as far as so many further photos would."""
MAX_WEIGHT_CHANGE: Final = 0.3
"""More would let one of few photos dominate their mean."""


def blurring_reader(read: Callable[[int], Array], rows: Sequence[int]) -> Callable[[int], Array]:
    """Wrap a function that gives a photo's patches. The result takes only these rows."""
    means = np.median([*map(read, rows[: 2 * MIN_EXAMPLES - 1])], 0)
    for _ in range(2):  # the median is rough, but holds nothing rare
        distances = np.array([np.square(read(row) - means).sum(1, keepdims=True) for row in rows])
        spreads = np.sort(distances, 0)[-min(MIN_EXAMPLES, (len(rows) + 1) // 2)]
        limits = (1 + RARE_ALLOWANCE / len(rows)) * spreads + 1e-12
        kept = limits / np.maximum(distances, limits)
        means = sum(map(np.multiply, map(read, rows), kept / kept.sum(0)))
    # Only who has the photos knows the seed. A repeated job has the same one, so its noise cannot be averaged away.
    seed, share = int(blake3(distances.tobytes()).hexdigest(), 16), NOISE_PHOTOS / len(rows)
    signs = np.random.default_rng(seed).permutation(len(rows)) % 2 * 2 - 1
    changes = min(MAX_WEIGHT_CHANGE, np.sqrt(share)) * (signs - signs.mean())
    weights, indices = (1 + changes[:, None, None]) * kept, {row: index for index, row in enumerate(rows)}

    def read_blurred(row: int) -> Array:
        index = indices[row]
        noise = np.random.default_rng([seed, index]).normal(0, np.sqrt(share * spreads / means.shape[1]), means.shape)
        return np.asarray(means + weights[index] * (read(row) - means) + noise, np.float32)

    return read_blurred
