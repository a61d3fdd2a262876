"""Conversion from the coordinator's monotonic time to the wall clock (ADR 56).

The monotonic time, `now`, orders events and drives timers, so it never goes back, not even across restarts. One start
with a wrong clock can therefore leave it years off for good. Anything that others compare with their clocks
(certificates, dates, metrics) uses the wall clock instead, which is `now` plus an offset that the event loop keeps up
to date.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

MIN_OFFSET_CHANGE_S: Final = 1.0
"""Smaller changes of the offset are only the noise of reading two clocks one after the other."""


class WallClock:
    """The offset between `now` and Unix time, in this process of the coordinator and in earlier ones."""

    def __init__(self, started_at: float = 0.0, earlier_offsets: Mapping[float, float] = {}) -> None:
        """Start with an offset of zero.

        Args:
            started_at: The value of `now` when this process started.
            earlier_offsets: Maps `now` at the start of each earlier process to that process's last offset, which holds
                until the next start.
        """
        self.started_at = started_at
        self.offset_s = 0.0
        self._earlier_offsets = sorted(earlier_offsets.items(), reverse=True)

    def update_offset(self, offset_s: float) -> bool:
        """Record a reading of the wall clock minus `now`, and return whether the offset has changed."""
        changed = abs(offset_s - self.offset_s) >= MIN_OFFSET_CHANGE_S
        if changed:
            self.offset_s = offset_s
        return changed

    @property
    def has_no_offset(self) -> bool:
        """Whether `now` has always been equal to the wall clock."""
        return not self.offset_s and not any(offset_s for _, offset_s in self._earlier_offsets)

    def unix_time(self, now: float) -> float:
        """Convert `now` to Unix time with the current offset."""
        return now + self.offset_s

    def unix_time_of_event(self, now: float, event_at: float) -> float:
        """Return the Unix time of a past event, by the clock of the process that saw it.

        If that time lies in the future, the current offset is used instead.
        """
        if event_at <= self.started_at:
            offset_then_s = next(
                (offset_s for started_at, offset_s in self._earlier_offsets if started_at < event_at), 0.0
            )
            recorded_time = event_at + offset_then_s
            if recorded_time <= self.unix_time(now):
                return recorded_time
        return self.unix_time(event_at)
