"""Token buckets that keep one sender from using up what all senders share. It does no I/O."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from fog_common.system.token_bucket import TokenBucket

MAX_KEYS: Final = 10_000
"""The number of buckets that are kept. Beyond it, the least recently used one is dropped."""


class RateLimit:
    """A token bucket for each key, which holds up to `burst` tokens and refills at `rate` tokens per second."""

    def __init__(self, burst: float, rate: float) -> None:
        self._burst = burst
        self._rate = rate
        self._buckets: OrderedDict[tuple[str, ...], TokenBucket] = OrderedDict()

    def try_acquire(self, now: float, *key: str, amount: float = 1.0) -> bool:
        """Take `amount` tokens from the key's bucket if it has enough, and return whether it had."""
        bucket = self._buckets[key] = self._buckets.get(key) or TokenBucket(self._rate, self._burst)
        self._buckets.move_to_end(key)
        if len(self._buckets) > MAX_KEYS:
            self._buckets.popitem(last=False)
        return bucket.try_take(now, amount)
