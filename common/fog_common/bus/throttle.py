"""Limits the byte rate of one direction of the connection to the MQTT broker. This module does no I/O."""

from __future__ import annotations

from typing import Final

IP_OVERHEAD: Final = 1.04
"""The bytes on the link, with IP and TCP headers, for each byte of a large message. The limit applies to those."""
MAX_CREDIT_S: Final = 0.25
"""How much unused time may be made up for later, so that late wake-ups do not lower the rate."""


class Throttle:
    """A rate limiter. Report the bytes that pass with `consume`, and ask `wait_s` before letting more pass."""

    def __init__(self) -> None:
        self.bytes_per_s: float | None = None
        """The limit, or None if there is none."""
        self._next_allowed_at = 0.0

    def consume(self, now: float, size_bytes: int) -> None:
        if bytes_per_s := self.bytes_per_s:
            self._next_allowed_at = (
                max(self._next_allowed_at, now - MAX_CREDIT_S) + size_bytes * IP_OVERHEAD / bytes_per_s
            )

    def wait_s(self, now: float) -> float:
        """Return the seconds until more bytes may pass."""
        return max(0.0, self._next_allowed_at - now) if self.bytes_per_s else 0.0
