"""Joules that a radio takes between transfers: its tails and promotions. Pure."""

from __future__ import annotations

from fog_common.energy.hardware import Radio


class Tail:
    """One radio over time. Times are seconds of one clock, and `now` never falls."""

    def __init__(self, radio: Radio) -> None:
        self._radio = radio
        self._joules = 0.0
        self._quiet_from: float | None = None
        """End of the last transfer; None before the first."""

    def connected(self, now: float, until: float) -> None:
        """Bytes move from now until then."""
        quiet_from, radio = self._quiet_from, self._radio
        if not (radio.tail_w or radio.promotion_j):
            return
        asleep = quiet_from is None or now > quiet_from + radio.tail_s
        self._joules = self.joules(now) + (radio.promotion_j if asleep else 0.0)
        self._quiet_from = until if quiet_from is None else max(until, quiet_from)

    def joules(self, now: float) -> float:
        """Joules of all tails and promotions so far."""
        quiet_s = 0.0 if self._quiet_from is None else max(0.0, now - self._quiet_from)
        return self._joules + self._radio.tail_w * min(quiet_s, self._radio.tail_s)
