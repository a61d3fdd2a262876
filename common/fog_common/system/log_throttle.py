"""Keeps a repeated event from flooding the log, by reporting only its 1st, 2nd, 4th, 8th … occurrence."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

MAX_KEYS: Final = 1000
"""How many distinct events are counted. One more resets all counts."""


class LogThrottle:
    """Counts the occurrences of each event. The caller identifies an event by any hashable values."""

    def __init__(self) -> None:
        self._counts: dict[Hashable, int] = {}

    def add(self, *key: Hashable) -> tuple[int, bool]:
        """Count an occurrence. Return the count so far, and whether this occurrence should be logged."""
        if len(self._counts) >= MAX_KEYS and key not in self._counts:
            self._counts.clear()
        count = self._counts[key] = self._counts.get(key, 0) + 1
        is_power_of_two = count & (count - 1) == 0
        return count, is_power_of_two
