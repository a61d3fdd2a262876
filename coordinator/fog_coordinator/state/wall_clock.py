"""The wall clock, beside the core's own time (ADR 56). Pure.

`now` orders events and drives timers, so it never goes back, and a start with a wrong clock can leave it years off for good. Whatever others
compare with their own clocks (certificates, dates, metrics) uses the wall clock, which is `now` plus an offset that the shell keeps current.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

MIN_OFFSET_CHANGE_S: Final = 1.0
"""Smaller changes of the offset are noise of reading two clocks one after the other."""


class WallClock:
    def __init__(self, started_at: float = 0.0, earlier_offsets: Mapping[float, float] = {}) -> None:
        """began: `now` at the start of this process. earlier: `now` at the start of an earlier process -> its last offset, which holds until
        the next entry."""
        self.started_at = started_at
        self.offset_s = 0.0
        self._earlier_offsets = sorted(earlier_offsets.items(), reverse=True)

    def update_offset(self, offset_s: float) -> bool:
        """Take a reading of the wall clock minus `now`. Whether the offset has changed."""
        if changed := abs(offset_s - self.offset_s) >= MIN_OFFSET_CHANGE_S:
            self.offset_s = offset_s
        return changed

    @property
    def has_no_offset(self) -> bool:
        """Whether `now` has always been the wall clock."""
        return not self.offset_s and not any(offset_s for _, offset_s in self._earlier_offsets)

    def unix_time(self, now: float) -> float:
        """Unix time by the present wall clock."""
        return now + self.offset_s

    def unix_time_of_event(self, now: float, event_at: float) -> float:
        """Unix time of a past event, by the clock of the process that saw it. If that lies in the future, by the present clock."""
        if event_at <= self.started_at:
            recorded_time = event_at + next(
                (offset_s for started_at, offset_s in self._earlier_offsets if started_at < event_at), 0.0
            )
            if recorded_time <= self.unix_time(now):
                return recorded_time
        return self.unix_time(event_at)
