"""How much each sender may cause in a time, so that one does not use up what all share. Pure."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

MAX_KEYS: Final = 10_000
"""Keys that are remembered; beyond it the one that was quiet for longest is forgotten."""


class RateLimit:
    """An allowance for each key: `burst` at once, then `rate` per second."""

    def __init__(self, burst: float, rate: float) -> None:
        self._burst = burst
        self._rate = rate
        self._buckets: OrderedDict[tuple[str, ...], tuple[float, float]] = OrderedDict()
        """key -> (what was left, at this time)"""

    def try_acquire(self, now: float, *key: str, amount: float = 1.0) -> bool:
        """Whether the allowance of the key covers the amount, which is then used up."""
        tokens, updated_at = self._buckets.pop(key, (self._burst, now))
        tokens = min(self._burst, tokens + (now - updated_at) * self._rate)
        is_allowed = tokens >= amount
        self._buckets[key] = (tokens - amount if is_allowed else tokens, now)
        if len(self._buckets) > MAX_KEYS:
            self._buckets.popitem(last=False)
        return is_allowed
