"""A number from -1 to 1 for each pair of a job's slots, in one byte: (1, 0), (2, 0), (2, 1), (3, 0) …"""

from __future__ import annotations

from collections.abc import Sequence
from math import isqrt
from typing import Annotated, Final

from msgspec import Meta

MAX_PAIRED_SLOTS: Final = 128
"""Slots of which a round can tell all pairs."""
PackedPairs = Annotated[bytes, Meta(max_length=MAX_PAIRED_SLOTS * (MAX_PAIRED_SLOTS - 1) // 2)]
QUANTISATION_STEPS: Final = 100


def pack_pair_matrix(matrix: Sequence[Sequence[float]]) -> bytes:
    """Of a symmetric matrix, in hundredths."""
    return bytes(
        QUANTISATION_STEPS + round(QUANTISATION_STEPS * value)
        for slot, row in enumerate(matrix)
        for value in row[:slot]
    )


def unpack_pair_matrix(pairs: bytes) -> tuple[tuple[float, ...], ...]:
    """The symmetric matrix, with 1 on its diagonal; () for bytes that are not those of one."""
    slot_count = (1 + isqrt(1 + 8 * len(pairs))) // 2
    if not pairs or slot_count * (slot_count - 1) // 2 != len(pairs) or max(pairs) > 2 * QUANTISATION_STEPS:
        return ()

    def value(high_slot: int, low_slot: int) -> float:
        return (
            1.0
            if high_slot == low_slot
            else (pairs[high_slot * (high_slot - 1) // 2 + low_slot] - QUANTISATION_STEPS) / QUANTISATION_STEPS
        )

    return tuple(
        tuple(value(max(row, column), min(row, column)) for column in range(slot_count)) for row in range(slot_count)
    )
