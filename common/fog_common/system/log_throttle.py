"""How often something has happened, so that a flood of it does not fill a log: it is told at the 1st, 2nd, 4th, 8th … time."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

MAX_KEYS: Final = 1000
"""Different things that are counted; after that the counts begin anew."""


class LogThrottle:
    def __init__(self) -> None:
        self._counts: dict[Hashable, int] = {}

    def add(self, *key: Hashable) -> tuple[int, bool]:
        """(number of times so far, whether to tell it this time)."""
        if len(self._counts) >= MAX_KEYS and key not in self._counts:
            self._counts.clear()
        count = self._counts[key] = self._counts.get(key, 0) + 1
        return count, count & (count - 1) == 0
