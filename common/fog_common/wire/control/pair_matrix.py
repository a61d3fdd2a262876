"""A number from -1 to 1 for each pair of a job's slots, in one byte: (1, 0), (2, 0), (2, 1), (3, 0) …"""

from __future__ import annotations

from collections.abc import Sequence
from math import isqrt
from typing import Annotated, Final

from msgspec import Meta

MOST_PAIRED: Final = 128
"""Slots of which a round can tell all pairs."""
PackedPairs = Annotated[bytes, Meta(max_length=MOST_PAIRED * (MOST_PAIRED - 1) // 2)]
STEPS: Final = 100


def packed_pairs(matrix: Sequence[Sequence[float]]) -> bytes:
    """Of a symmetric matrix, in hundredths."""
    return bytes(STEPS + round(STEPS * value) for slot, row in enumerate(matrix) for value in row[:slot])


def pair_matrix(pairs: bytes) -> tuple[tuple[float, ...], ...]:
    """The symmetric matrix, with 1 on its diagonal; () for bytes that are not those of one."""
    slots = (1 + isqrt(1 + 8 * len(pairs))) // 2
    if not pairs or slots * (slots - 1) // 2 != len(pairs) or max(pairs) > 2 * STEPS:
        return ()

    def value(later: int, earlier: int) -> float:
        return 1.0 if later == earlier else (pairs[later * (later - 1) // 2 + earlier] - STEPS) / STEPS

    return tuple(tuple(value(max(row, column), min(row, column)) for column in range(slots)) for row in range(slots))
