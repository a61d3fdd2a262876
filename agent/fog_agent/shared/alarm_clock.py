"""The time of alarms on a node, which does not depend on its wall clock being right.

A board without a battery often learns the time only when its uplink returns, which is after the alarms that matter. So
they are stored in *steady time*, which never jumps while the node runs and never goes back. Each boot has one offset
from that to the coordinator's clock, and a correction applies to all of that boot.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

MAX_BOOTS: Final = 400
TOLERANCE_S: Final = 0.5


class AlarmClock(Struct, frozen=True, tag="clock"):
    boot_id: str = ""
    origin: float = 0.0
    """The steady time at which `time.monotonic` was 0."""
    ahead_of_wall_s: float = 0.0
    offsets: tuple[tuple[float, float], ...] = ((0.0, 0.0),)
    """The steady time at which each boot began, with its offset."""

    def steady(self, now: float) -> float:
        return self.origin + now

    def fleet_time(self, steady: float) -> float:
        offset_s = next((offset_s for since, offset_s in reversed(self.offsets) if since <= steady), self.offsets[0][1])
        return min(max(0.0, steady + offset_s), 1e11)

    def after_start(self, boot_id: str, now: float, wall: float, latest_stored: float) -> AlarmClock:
        """Only the wall clock can tell how long the node was off, until the coordinator corrects it."""
        if boot_id and boot_id == self.boot_id and self.steady(now) >= latest_stored:
            return self
        last_boot_at, offset_s = self.offsets[-1]
        steady = max(wall + self.ahead_of_wall_s, latest_stored + 1, last_boot_at + 1)
        return AlarmClock(boot_id, steady - now, steady - wall, (*self.offsets[-MAX_BOOTS:], (steady, offset_s)))

    def corrected(self, asked_at: float, now: float, wall: float, fleet_time: float) -> AlarmClock:
        """Take a time that the coordinator has read between `asked_at` and `now`."""
        clock = self
        since, offset_s = self.offsets[-1]
        if not asked_at - TOLERANCE_S <= fleet_time - offset_s - self.origin <= now + TOLERANCE_S:
            clock = replace(self, offsets=(*self.offsets[:-1], (since, fleet_time - self.steady((asked_at + now) / 2))))
        if abs(self.steady(now) - wall - self.ahead_of_wall_s) > TOLERANCE_S:
            clock = replace(clock, ahead_of_wall_s=self.steady(now) - wall)
        return clock
