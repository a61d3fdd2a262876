"""A set of slots, which says whose data has gone into an update or a model."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated

from msgspec import Meta, Struct

from fog_common.wire.types import SlotNumber


class Slots(Struct, frozen=True, array_like=True):
    """A set of slots, stored as a sorted tuple. Model updates carry one so that no data is aggregated twice."""

    members: Annotated[tuple[SlotNumber, ...], Meta(max_length=10_000)] = ()

    @classmethod
    def of(cls, *slots: int) -> Slots:
        return cls(tuple(sorted(set(slots))))

    def __or__(self, other: Slots) -> Slots:
        return Slots(tuple(sorted({*self.members, *other.members})))

    def __and__(self, other: Slots) -> Slots:
        members = set(self.members)
        return Slots(tuple(slot for slot in other.members if slot in members))

    def __bool__(self) -> bool:
        return bool(self.members)

    def __len__(self) -> int:
        return len(self.members)

    def __iter__(self) -> Iterator[int]:
        return iter(self.members)

    def __contains__(self, slot: object) -> bool:
        return slot in self.members

    def bits(self) -> bytes:
        """Return the set as a bitmap, with the lowest slot first."""
        mask = sum(1 << slot for slot in self.members)
        return mask.to_bytes((mask.bit_length() + 7) // 8, "little")

    @staticmethod
    def in_bits(slot: int, bits: bytes) -> bool:
        """Whether the bitmap contains the slot. This takes constant time, since another node may send a long bitmap."""
        return slot // 8 < len(bits) and bool((bits[slot // 8] >> (slot % 8)) & 1)

    @classmethod
    def from_bits(cls, bits: bytes) -> Slots:
        """Decode a bitmap that `bits` has made."""
        return cls(tuple(slot for slot in range(8 * len(bits)) if cls.in_bits(slot, bits)))
