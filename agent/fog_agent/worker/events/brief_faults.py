"""Adds up faults that are each shorter than the hold time, such as rusty parts that pass a camera. It uses no clock."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final

from fog_agent.worker.events.held_counts import ROUNDING_S

MIN_MEMORY_S: Final = 60.0
MEMORY_HOLDS: Final = 5.0
MEMORY_ANSWERS: Final = 10
"""A fault counts for a minute, for five hold times or for ten answers, whichever is longest."""
MIN_FAULTS: Final = 3
"""Of a slow sensor, a single stray answer covers more than the hold time."""
MIN_SPACING_S: Final = 1.0
"""Faults that begin closer together count as one, which bounds their number."""
ENDS_AT_SHARE: Final = 1 / 3
"""Under this share of the hold time, faults have stopped coming. Regular ones that reach it never fall under half."""


@dataclass(slots=True)
class _Fault:
    began_at: float
    length_s: float = 0.0


@dataclass(slots=True)
class BriefFaults:
    are_recurring: bool = False
    """Whether they stand for one fault that goes on. The normal answers between them then mean nothing."""
    recent: deque[_Fault] = field(default_factory=deque)
    _seconds: float = 0.0
    _was_bad: bool = False
    _lead_s: float = 0.0
    """How much longer the answers have been bad than not."""

    def follow(self, is_bad: bool, step_s: float, hold_s: float) -> bool:
        """Take the next answer, and return whether the faults add up to the hold time with it."""
        self._seconds += step_s
        recent, was_bad, self._was_bad = self.recent, self._was_bad, is_bad
        if is_bad == was_bad:
            self._lead_s = min(self._lead_s + step_s, hold_s) if is_bad else max(self._lead_s - step_s, 0.0)
        if is_bad:
            if not recent or (not was_bad and self._seconds >= recent[-1].began_at + MIN_SPACING_S):
                recent.append(_Fault(self._seconds))
            recent[-1].length_s += step_s
        if self._lead_s >= hold_s - ROUNDING_S:  # a fault that has lasted is over as soon as the normal answers last
            recent.clear()
        memory_s = max(MIN_MEMORY_S, MEMORY_HOLDS * hold_s, MEMORY_ANSWERS * step_s)
        while recent and recent[0].began_at < self._seconds - memory_s:
            recent.popleft()
        total_s = sum(fault.length_s for fault in recent)
        if self.are_recurring:
            self.are_recurring = total_s >= ENDS_AT_SHARE * hold_s
            return False
        self.are_recurring = is_bad and len(recent) >= MIN_FAULTS and total_s >= hold_s - ROUNDING_S
        return self.are_recurring
