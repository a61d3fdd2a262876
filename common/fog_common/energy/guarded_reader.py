"""A reader whose sensor can neither stall nor end its caller, and is believed only as far as it is plausible."""

from __future__ import annotations

import math
from functools import partial

from fog_common.energy.reader import IMPLAUSIBLE, MOST_W, NO_READING, NoReading, Reader
from fog_common.system.guarded_calls import Errand


class Guarded:
    """Reads in an `Errand`. The reading of a slow sensor counts at the next call, and one that fails or is stuck is unknown."""

    def __init__(self, reader: Reader, wait_s: float) -> None:
        self.name, self.source, self.covers, self.period_s = reader.name, reader.source, reader.covers, reader.period_s
        self.held = False
        self.why: str | None = None
        self.late = False
        """The total was asked for at an earlier call, and is that of the time then."""
        self.asked = False
        """The last call began a reading."""
        self._reader = reader
        self._errand: Errand[float] = Errand(reader.name, wait_s)
        self._last: tuple[float, float] | None = None
        """Time and total of the last reading that ended an interval; only the errand's thread uses it."""
        self._total: float | None = None

    def read_joules(self, now: float) -> float | None:
        self.asked = self._errand.start(partial(self._read, now))
        if (answer := self._errand.answer()) is None:
            # Cards only add to the board, so they catch up later; two readers that hold in turn would never let an interval end.
            self.held = self.covers != "cards"
        else:
            self._total, self.why, self.held = answer.value, answer.failure, answer.value is not None and self._reader.held
        self.late = not self.asked and answer is not None and answer.value is not None
        return self._total

    def _read(self, now: float) -> float:
        last, self._last = self._last, None
        total = self._reader.read_joules(now)
        if total is None:
            raise NoReading(self._reader.why or NO_READING)
        if not math.isfinite(total) or (last is not None and not 0 <= total - last[1] <= MOST_W * (now - last[0] + 1.0)):
            raise NoReading(IMPLAUSIBLE)
        self._last = last if self._reader.held and last is not None else (now, total)
        return total
