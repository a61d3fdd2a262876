"""Limits a rate while allowing bursts. It does no I/O."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf


@dataclass(slots=True)
class TokenBucket:
    """It starts full, whatever the clock shows."""

    rate_per_s: float
    capacity: float
    _tokens: float = inf
    _updated_at: float = 0.0

    def available(self, now: float) -> float:
        return min(self.capacity, self._tokens + (now - self._updated_at) * self.rate_per_s)

    def try_take(self, now: float, amount: float) -> bool:
        """Take all of `amount` or nothing, and return which."""
        tokens = self.available(now)
        self._tokens, self._updated_at = tokens - amount if tokens >= amount else tokens, now
        return tokens >= amount

    def take(self, now: float, requested: int) -> int:
        """Take as many whole tokens as there are, up to `requested`, and return their number."""
        granted = min(requested, int(self.available(now)))
        self.try_take(now, granted)
        return granted
