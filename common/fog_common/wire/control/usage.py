"""A worker's report to the coordinator of the bytes and energy that it has used in each round (ADR 19).

A snapshot holds running totals since the worker started, and is sent once. A lost report therefore loses only the
boundaries between some rounds, and never any bytes. Joules are modelled: they are estimated, not read from a sensor.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.types import MAX_ITEMS, Items, NonNegativeFloat, NonNegativeInt


class UsageSnapshot(Struct, frozen=True, array_like=True, gc=False):
    """A worker's running totals at the end of one of its rounds."""

    round: NonNegativeInt
    sent_bytes: NonNegativeInt
    joules: NonNegativeFloat
    """Modelled joules of training."""


class Usage(Struct, frozen=True, array_like=True):
    """The snapshots since the last report. The last one is provisional, and covers the current round so far."""

    snapshots: Items[UsageSnapshot] = ()
    """The snapshots in order. There are none until the worker has begun to run its part of the job."""
    first_index: NonNegativeInt = 0
    """The number of snapshots that this worker has taken before these."""
    preparing_j: NonNegativeFloat = 0.0
    """Modelled joules of the worker before it began to run its part of the job."""
    training_j: NonNegativeFloat = 0.0
    """Modelled joules since then, including those of received bytes that belong to no round yet."""

    def merge_earlier(self, earlier: Usage) -> Usage:
        """Return this report with the snapshots of the previous one, which was never forwarded."""
        final_snapshots = earlier.snapshots[:-1]  # without the provisional one
        merged = replace(
            self, snapshots=(*final_snapshots, *self.snapshots), first_index=self.first_index - len(final_snapshots)
        )
        return merged.keep_newest(MAX_ITEMS)

    def keep_newest(self, count: int) -> Usage:
        """Return this report with only the newest `count` snapshots."""
        dropped_count = len(self.snapshots) - count
        if dropped_count <= 0:
            return self
        return replace(self, snapshots=self.snapshots[dropped_count:], first_index=self.first_index + dropped_count)
