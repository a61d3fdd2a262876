"""A cap on the rate of one direction of a connection. Pure."""

from __future__ import annotations

from typing import Final

IP_OVERHEAD: Final = 1.04
"""IP bytes for each byte of a large message: the cap holds for what the link carries."""
MAX_CREDIT_S: Final = 0.25
"""Unused time that may be made up for, so that late wake-ups do not lower the rate."""


class Throttle:
    def __init__(self) -> None:
        self.bytes_per_s: float | None = None
        """None: no cap."""
        self._next_allowed_at = 0.0

    def consume(self, now: float, size_bytes: int) -> None:
        if bytes_per_s := self.bytes_per_s:
            self._next_allowed_at = (
                max(self._next_allowed_at, now - MAX_CREDIT_S) + size_bytes * IP_OVERHEAD / bytes_per_s
            )

    def wait_s(self, now: float) -> float:
        """Seconds until more bytes may pass."""
        return max(0.0, self._next_allowed_at - now) if self.bytes_per_s else 0.0
