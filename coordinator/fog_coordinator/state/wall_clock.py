"""The wall clock, beside the core's own time (ADR 56). Pure.

`now` orders events and drives timers, so it never goes back, and a start with a wrong clock can leave it years off for good. Whatever others
compare with their own clocks (certificates, dates, metrics) uses the wall clock, which is `now` plus an offset that the shell keeps current.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

STEP_S: Final = 1.0
"""Smaller changes of the offset are noise of reading two clocks one after the other."""


class WallClock:
    def __init__(self, began: float = 0.0, earlier: Mapping[float, float] = {}) -> None:
        """began: `now` at the start of this process. earlier: `now` at the start of an earlier process -> its last offset, which holds until
        the next entry."""
        self.began = began
        self.offset_s = 0.0
        self._earlier = sorted(earlier.items(), reverse=True)

    def follow(self, offset_s: float) -> bool:
        """Take a reading of the wall clock minus `now`. Whether the offset has changed."""
        if changed := abs(offset_s - self.offset_s) >= STEP_S:
            self.offset_s = offset_s
        return changed

    @property
    def is_plain(self) -> bool:
        """Whether `now` has always been the wall clock."""
        return not self.offset_s and not any(offset_s for _, offset_s in self._earlier)

    def at(self, now: float) -> float:
        """Unix time by the present wall clock."""
        return now + self.offset_s

    def date(self, now: float, then: float) -> float:
        """Unix time of a past event, by the clock of the process that saw it. If that lies in the future, by the present clock."""
        if then <= self.began:
            seen = then + next((offset_s for began, offset_s in self._earlier if began < then), 0.0)
            if seen <= self.at(now):
                return seen
        return self.at(then)
