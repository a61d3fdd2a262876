"""Finds the examples that a combination of columns singles out, as the difference of two that are equal elsewhere does.

Whoever multiplies the products of the features by such a combination gets that example. An example's leverage is the
largest share that it has in any combination. With few examples for their features, all leverages are high, but nobody
can guess a combination of hundreds of columns. So then only neighbouring columns and a few related ones are combined.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.sums.base import Reader, batches_of, read_all

TINY: Final = 1e-9
MAX_LEVERAGE: Final = 0.9
MAX_PARTNERS: Final = 6
"""How many related columns are combined with each column, such as the parts of a total."""


def is_wide(freedom: int, width: int) -> bool:
    """Whether there are few examples for their features. They then take no more memory than their products twice."""
    return freedom < 2 * width


def exposed_rows(read: Reader, scatter: Array, scale: Array, ceilings: Array, freedom: int) -> Array:
    """Return for each example whether it is singled out.

    Args:
        read: Returns how examples differ from the means of their groups.
        scatter: The products of these differences.
        scale: The factors that give their columns the length 1.
        ceilings: The largest leverage that each example can have, given that it is part of its group's mean.
        freedom: The number of examples, less that of the groups.
    """
    count, width = len(ceilings), len(scale)
    if not is_wide(freedom, width):
        inverse = _inverse(scatter * scale * scale[:, None])
        parts = (read(rows) * scale for rows in batches_of(count, width))
        leverages = np.concatenate([(part @ inverse * part).sum(1) for part in parts])
        # Among many examples, one stands out with less.
        return np.asarray(leverages > min(MAX_LEVERAGE, 0.5 + 2 * width / freedom) * ceilings)
    x = read_all(read, count, width)
    x *= scale
    step = max(1, freedom // 4)
    neighbours = (x[:, start : start + 2 * step] for start in range(0, max(1, width - step), step))
    leverages = np.max([(part @ _inverse(part.T @ part) * part).sum(1) for part in neighbours], 0)
    for columns in batches_of(width, max(count, width)):
        for rests in _unexplained(x, columns, min(MAX_PARTNERS, step)):
            squares = np.square(rests)
            leverages = np.maximum(leverages, (squares / squares.sum(1, keepdims=True).clip(TINY)).max(0))
    # Among very few examples, one of so many combinations comes close by chance.
    by_chance = (20 * count * width) ** (-4 / max(1, freedom))
    return np.asarray(leverages > max(MAX_LEVERAGE, 1 - max(by_chance, 1e-4)) * ceilings)


def _unexplained(x: Array, columns: Array, steps: int) -> Iterator[Array]:
    """Yield what is left of these columns, as rows, each time that the most helpful other one is taken out of each."""
    rests = x.T[columns]
    overlaps = rests @ x
    lengths = (abs(overlaps) < 1 - TINY).astype(np.float64)  # a column is no partner of itself or of its copy
    partners: list[Array] = []
    for _ in range(steps):
        partner = x.T[np.where(lengths > TINY, np.square(overlaps) / lengths.clip(TINY), 0).argmax(1)]
        for earlier in partners:
            partner -= earlier * (earlier * partner).sum(1, keepdims=True)
        partner /= np.linalg.norm(partner, axis=1, keepdims=True).clip(TINY)
        partners.append(partner)
        shares, taken = (rests * partner).sum(1, keepdims=True), partner @ x
        rests -= shares * partner
        overlaps -= shares * taken
        lengths -= np.square(taken)
        yield rests


def _inverse(products: Array) -> Array:
    products[np.diag_indices(len(products))] += TINY
    return np.linalg.inv(products)
