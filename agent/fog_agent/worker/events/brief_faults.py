"""Adds up faults that are each shorter than the hold time, such as rusty parts that pass a camera. It uses no clock."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final

from fog_agent.worker.events.held_counts import ROUNDING_S

MIN_MEMORY_S: Final = 60.0
MEMORY_HOLDS: Final = 5.0
MEMORY_ANSWERS: Final = 12
"""A fault counts for a minute, for five hold times or for twelve answers, whichever is longest."""
STRAY_ANSWERS: Final = 3
"""So many bad answers do not count. Otherwise a model that errs once in 100 answers would alarm many times a day."""
GRAIN_S: Final = 1.0
"""Bad answers within this time share an entry, which bounds the memory."""
ENDS_AT_SHARE: Final = 1 / 3
"""Under this share of the hold time, faults have stopped coming. Regular ones that have alarmed stay over half."""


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

    def follow(self, is_bad: bool, step_s: float, ordinary_s: float, hold_s: float) -> bool:
        """Take the next answer, and return whether the faults add up to the hold time with it.

        It came `step_s` after the previous one, and `ordinary_s` is the source's usual pause.
        """
        self._seconds += step_s
        recent, was_bad, self._was_bad = self.recent, self._was_bad, is_bad
        if is_bad == was_bad:
            self._lead_s = min(self._lead_s + step_s, hold_s) if is_bad else max(self._lead_s - step_s, 0.0)
        if is_bad:
            if not recent or self._seconds >= recent[-1].began_at + GRAIN_S:
                recent.append(_Fault(self._seconds))
            recent[-1].length_s += step_s
        if self._lead_s >= hold_s - ROUNDING_S:  # a fault that has lasted is over as soon as the normal answers last
            recent.clear()
        memory_s = max(MIN_MEMORY_S, MEMORY_HOLDS * hold_s, MEMORY_ANSWERS * ordinary_s)
        while recent and recent[0].began_at < self._seconds - memory_s:
            recent.popleft()
        total_s = sum(fault.length_s for fault in recent)
        if self.are_recurring:
            self.are_recurring = total_s >= ENDS_AT_SHARE * hold_s
            return False
        self.are_recurring = is_bad and total_s - STRAY_ANSWERS * ordinary_s >= hold_s - ROUNDING_S
        return self.are_recurring
