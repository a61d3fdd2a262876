"""Token buckets that keep one sender from using up what all senders share. It does no I/O."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

MAX_KEYS: Final = 10_000
"""The number of buckets that are kept. Beyond it, the least recently used one is dropped."""


class RateLimit:
    """A token bucket for each key, which holds up to `burst` tokens and refills at `rate` tokens per second."""

    def __init__(self, burst: float, rate: float) -> None:
        self._burst = burst
        self._rate = rate
        self._buckets: OrderedDict[tuple[str, ...], tuple[float, float]] = OrderedDict()
        """The tokens left in each bucket, and the time of that count."""

    def try_acquire(self, now: float, *key: str, amount: float = 1.0) -> bool:
        """Take `amount` tokens from the key's bucket if it has enough, and return whether it had."""
        tokens, updated_at = self._buckets.pop(key, (self._burst, now))
        tokens = min(self._burst, tokens + (now - updated_at) * self._rate)
        is_allowed = tokens >= amount
        self._buckets[key] = (tokens - amount if is_allowed else tokens, now)
        if len(self._buckets) > MAX_KEYS:
            self._buckets.popitem(last=False)
        return is_allowed
