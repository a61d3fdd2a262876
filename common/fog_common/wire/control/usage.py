"""Bytes and joules of a worker by round, as reports carry them (ADR 19).

Marks are sums since the worker began, and each is sent once. A lost report therefore loses the borders between some rounds, and no byte.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from fog_common.wire.types import MAX_ITEMS, NonNegativeFloat, NonNegativeInt


class UsageSnapshot(Struct, frozen=True, array_like=True, gc=False):
    """Sums of a worker up to the end of its stay in a round."""

    round: NonNegativeInt
    sent_bytes: NonNegativeInt
    joules: NonNegativeFloat
    """Modelled joules of training."""


class Usage(Struct, frozen=True, array_like=True):
    """Marks since the last report; the last mark is that of the present round, so far."""

    snapshots: Annotated[tuple[UsageSnapshot, ...], Meta(max_length=MAX_ITEMS)] = ()
    """(): no task has run yet."""
    first_index: NonNegativeInt = 0
    """Number of this worker's marks before these."""
    preparing_j: NonNegativeFloat = 0.0
    """Modelled joules of the worker before its first task ran."""
    training_j: NonNegativeFloat = 0.0
    """Modelled joules since then, including those of received bytes that belong to no round yet."""

    def merge_earlier(self, earlier: Usage) -> Usage:
        """This report with the marks of the one before it, which was not passed on."""
        return replace(
            self,
            snapshots=(*earlier.snapshots[:-1], *self.snapshots),
            first_index=self.first_index - len(earlier.snapshots[:-1]),
        ).keep_newest(MAX_ITEMS)

    def keep_newest(self, count: int) -> Usage:
        """This report with at most `count` marks."""
        dropped_count = len(self.snapshots) - count
        return (
            replace(self, snapshots=self.snapshots[dropped_count:], first_index=self.first_index + dropped_count)
            if dropped_count > 0
            else self
        )
