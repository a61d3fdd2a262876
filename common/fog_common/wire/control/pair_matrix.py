"""Packs a symmetric matrix that has a value from -1 to 1, such as a similarity, for each pair of a job's slots.

Some training methods report such a matrix with a round's metrics. Each value takes one byte. Only the lower triangle is
stored, in the order (1, 0), (2, 0), (2, 1), (3, 0) and so on.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import isqrt
from typing import Annotated, Final

from msgspec import Meta

MAX_PAIRED_SLOTS: Final = 128
"""The most slots for which a round can report all pairs."""
PackedPairs = Annotated[bytes, Meta(max_length=MAX_PAIRED_SLOTS * (MAX_PAIRED_SLOTS - 1) // 2)]
QUANTISATION_STEPS: Final = 100


def pack_pair_matrix(matrix: Sequence[Sequence[float]]) -> bytes:
    """Pack the lower triangle of a symmetric matrix, rounded to hundredths. The bytes 0 to 200 mean -1 to 1."""
    return bytes(
        QUANTISATION_STEPS + round(QUANTISATION_STEPS * value)
        for slot, row in enumerate(matrix)
        for value in row[:slot]
    )


def unpack_pair_matrix(pairs: bytes) -> tuple[tuple[float, ...], ...]:
    """Return the symmetric matrix with 1 on its diagonal, or an empty tuple if the bytes are not a packed matrix."""
    # Solve n * (n - 1) / 2 = len(pairs) for the number of slots n.
    slot_count = (1 + isqrt(1 + 8 * len(pairs))) // 2
    is_full_triangle = slot_count * (slot_count - 1) // 2 == len(pairs)
    if not pairs or not is_full_triangle or max(pairs) > 2 * QUANTISATION_STEPS:
        return ()

    def value(high_slot: int, low_slot: int) -> float:
        if high_slot == low_slot:
            return 1.0
        index = high_slot * (high_slot - 1) // 2 + low_slot
        return (pairs[index] - QUANTISATION_STEPS) / QUANTISATION_STEPS

    return tuple(
        tuple(value(max(row, column), min(row, column)) for column in range(slot_count)) for row in range(slot_count)
    )
