"""How much each sender may cause in a time, so that one does not use up what all share. Pure."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

MOST: Final = 10_000
"""Keys that are remembered; beyond it the one that was quiet for longest is forgotten."""


class RateLimit:
    """An allowance for each key: `burst` at once, then `rate` per second."""

    def __init__(self, burst: float, rate: float) -> None:
        self._burst = burst
        self._rate = rate
        self._left: OrderedDict[tuple[str, ...], tuple[float, float]] = OrderedDict()
        """key -> (what was left, at this time)"""

    def take(self, now: float, *key: str, amount: float = 1.0) -> bool:
        """Whether the allowance of the key covers the amount, which is then used up."""
        left, at = self._left.pop(key, (self._burst, now))
        left = min(self._burst, left + (now - at) * self._rate)
        covered = left >= amount
        self._left[key] = (left - amount if covered else left, now)
        if len(self._left) > MOST:
            self._left.popitem(last=False)
        return covered
