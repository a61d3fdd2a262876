"""Wraps an energy reader so that a faulty sensor cannot block or crash its caller, or report implausible values."""

from __future__ import annotations

import math
from functools import partial

from fog_common.energy.reader import IMPLAUSIBLE, MAX_PLAUSIBLE_W, NO_READING, EnergyReader, NoReading
from fog_common.system.guarded_calls import GuardedCaller


class GuardedReader:
    """Runs an energy reader in a background thread, and waits at most `wait_s` for each reading.

    A slow sensor's reading is returned by a later call. If the sensor fails or hangs, the total is unknown (None).
    """

    def __init__(self, reader: EnergyReader, wait_s: float) -> None:
        self.name = reader.name
        self.source = reader.source  # "measured", or "fitted" if a linear fit corrects the sensor
        self.covers = reader.covers  # the whole "node", the "board" without its GPUs, or only the GPU "cards"
        self.period_s = reader.period_s  # the longest time that may pass between two readings
        self.interval_open = False
        self.failure_reason: str | None = None
        self.answered_late = False
        """Whether the last total was requested by an earlier call, and so belongs to that earlier time."""
        self.started_reading = False
        """Whether the last call started a new reading."""
        self._reader = reader
        self._caller: GuardedCaller[float] = GuardedCaller(reader.name, wait_s)
        self._last_reading: tuple[float, float] | None = None
        """The time and total of the last reading that ended an interval. Only the background thread uses it."""
        self._total_j: float | None = None

    def read_joules(self, now: float) -> float | None:
        self.started_reading = self._caller.start(partial(self._read, now))
        if (result := self._caller.take_result()) is None:
            # The reading is still under way. A reader of GPUs ("cards") never holds the interval open, because its
            # joules are only added to those of the rest of the machine, and can be counted later. Two readers that
            # held it open in turn would never let it end.
            self.interval_open = self.covers != "cards"
        else:
            self._total_j = result.value
            self.failure_reason = result.failure
            self.interval_open = result.value is not None and self._reader.interval_open
        self.answered_late = not self.started_reading and result is not None and result.value is not None
        return self._total_j

    def _read(self, now: float) -> float:
        last_reading, self._last_reading = self._last_reading, None
        total = self._reader.read_joules(now)
        if total is None:
            raise NoReading(self._reader.failure_reason or NO_READING)
        if not math.isfinite(total):
            raise NoReading(IMPLAUSIBLE)
        if last_reading is not None:
            last_read_at, last_total = last_reading
            # The total must not fall, or rise faster than the maximum power allows, with one second of slack.
            if not 0 <= total - last_total <= MAX_PLAUSIBLE_W * (now - last_read_at + 1.0):
                raise NoReading(IMPLAUSIBLE)
        self._last_reading = last_reading if self._reader.interval_open and last_reading else (now, total)
        return total
