"""Models the energy that a node's radio (its Wi-Fi or LTE interface) uses between transfers."""

from __future__ import annotations

from fog_common.energy.hardware import Radio


class RadioTail:
    """Accumulates the tails and promotions of one radio. Times are in seconds, and `now` must never decrease."""

    def __init__(self, radio: Radio) -> None:
        self._radio = radio
        self._joules = 0.0
        self._last_transfer_end: float | None = None
        """End of the last transfer; None before the first."""

    def record_transfer(self, now: float, until: float) -> None:
        """Record a transfer that lasts from `now` to `until`."""
        last_transfer_end = self._last_transfer_end
        radio = self._radio
        if not (radio.tail_w or radio.promotion_j):
            return
        asleep = last_transfer_end is None or now > last_transfer_end + radio.tail_s
        self._joules = self.joules(now) + (radio.promotion_j if asleep else 0.0)
        self._last_transfer_end = until if last_transfer_end is None else max(until, last_transfer_end)

    def joules(self, now: float) -> float:
        """Return the joules of all tails and promotions so far."""
        quiet_s = 0.0 if self._last_transfer_end is None else max(0.0, now - self._last_transfer_end)
        return self._joules + self._radio.tail_w * min(quiet_s, self._radio.tail_s)
