"""Compact sets of integers, with which the transfer protocol tracks what has arrived.

Bit masks hold the indexes of the chunks of a large payload, and ranges hold the sequence numbers of accepted messages.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterator


def set_bits(mask: int) -> Iterator[int]:
    """Yield the positions of the set bits in ascending order."""
    while mask:
        lowest_bit = mask & -mask
        yield lowest_bit.bit_length() - 1
        mask ^= lowest_bit


def encode_bitmap(first: int, indexes: Collection[int], max_bytes: int) -> tuple[bytes, bool]:
    """Encode indexes as a little-endian bitmap of at most `max_bytes`, and return it with whether all of them fit.

    Bit 0 stands for the index `first`, and no index may be lower than that.
    """
    end = first + 8 * max_bytes
    # Both branches find the same offsets. Each loops over whichever is smaller, the indexes or the bitmap's range.
    if len(indexes) <= 8 * max_bytes:
        offsets = [index - first for index in indexes if index < end]
    else:
        offsets = [index - first for index in range(first, end) if index in indexes]
    if not offsets:
        return b"", not indexes
    bitmap = bytearray(max(offsets) // 8 + 1)
    for offset in offsets:
        bitmap[offset >> 3] |= 1 << (offset & 7)
    return bytes(bitmap), len(offsets) == len(indexes)


def mask_of(first: int, bitmap: bytes) -> int:
    """Return the bit mask of all indexes below `first` and those in a bitmap from `encode_bitmap`."""
    return ((1 << first) - 1) | (int.from_bytes(bitmap, "little") << first)


class RangeSet:
    """A set of integers stored as ranges, so that its memory grows with the number of gaps and not of members."""

    __slots__ = ("_ends", "_starts")

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []  # exclusive

    def __contains__(self, number: int) -> bool:
        index = bisect_right(self._starts, number) - 1
        return index >= 0 and number < self._ends[index]

    def add(self, number: int) -> None:
        index = bisect_right(self._starts, number) - 1
        if index >= 0 and number < self._ends[index]:
            return
        joins_next = index + 1 < len(self._starts) and self._starts[index + 1] == number + 1
        if index >= 0 and self._ends[index] == number:
            if joins_next:
                self._ends[index] = self._ends.pop(index + 1)
                self._starts.pop(index + 1)
            else:
                self._ends[index] += 1
        elif joins_next:
            self._starts[index + 1] = number
        else:
            self._starts.insert(index + 1, number)
            self._ends.insert(index + 1, number + 1)

    def drop_below(self, number: int) -> None:
        while self._ends and self._ends[0] <= number:
            self._starts.pop(0)
            self._ends.pop(0)
        if self._starts and self._starts[0] < number:
            self._starts[0] = number

    def __len__(self) -> int:
        """Return the number of ranges, not the number of members."""
        return len(self._starts)
