"""The interface of energy sensors, and `PowerIntegrator`, which turns readings of watts into joules.

A reader returns the joules since it was created. None means that they are unknown for now, for example because the
sensor failed or the battery is charging. It never means zero. The node's energy meter polls the readers, and counts the
difference between two totals as the energy of that interval.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal, Protocol

from fog_common.compat.backports import Self
from fog_common.energy.model import EnergyConfig
from fog_common.errors import FogError

SensorCoverage = Literal["node", "board", "cards"]
"""What a sensor measures. `node` is everything, `board` is the node without its GPUs, and `cards` is only the GPUs."""

MAX_GAP_S: Final = 120.0
"""Power is not integrated across a longer gap between two readings."""
MAX_PLAUSIBLE_W: Final = 20_000.0
"""A reading above this is rejected, since no node draws that much."""
NO_READING: Final = "it gives no reading"
IMPLAUSIBLE: Final = "its readings are implausible"
ON_MAINS: Final = "it is not discharging"
"""The only reason for a missing reading that is not a fault."""


class NoReading(FogError):
    """The machine has the sensor, but it cannot be read. The message says why."""


class EnergyReader(Protocol):
    """Reads the running total of joules from one sensor."""

    name: str
    source: str = "measured"
    """Either `measured`, or `fitted` if a linear fit corrects for the consumers that the sensor misses."""
    covers: SensorCoverage
    period_s: float
    """The longest time that may pass between two readings, such as 1 s for a sensor of watts."""
    interval_open: bool = False
    """Whether the sensor had no new total last time. The meter then extends its interval instead of counting 0 J."""
    failure_reason: str | None = None
    """The reason, worded for the user, why the last reading was None. It is None if the reason is not known."""

    def read_joules(self, now: float) -> float | None: ...


class Sensor(EnergyReader, Protocol):
    """A reader that can be detected on a machine. Its name in `SENSORS` is a value of `energy.reader`."""

    @classmethod
    def detect(cls, config: EnergyConfig, root: Path) -> Self | None:
        """Return a reader that has given a first reading, or None if the machine has no such sensor.

        `root` is the folder that contains `sys`, so that tests can supply their own.

        Raises:
            NoReading: The sensor is present and should be readable, but is not.
        """


class PowerIntegrator(EnergyReader):
    """Integrates readings of watts into joules by the trapezoidal rule.

    Nothing is counted across a failed reading or a gap longer than MAX_GAP_S.
    """

    name = "integral"
    covers = "node"
    period_s = 1.0

    def __init__(self, read_watts: Callable[[], float | None]) -> None:
        self._read_watts = read_watts
        self._joules = 0.0
        self._last_reading: tuple[float, float] | None = None
        """The time and the watts of the previous reading, or None if it failed."""

    def probe(self) -> Self:
        """Take a test reading, which is not counted, and return this reader. Raise NoReading if the reading fails."""
        total = self.read_joules(0.0)
        self._last_reading = None
        if total is None:
            raise NoReading(self.failure_reason or NO_READING)
        return self

    def read_joules(self, now: float) -> float | None:
        last_reading, self._last_reading = self._last_reading, None
        self.failure_reason = None
        watts = self._read_watts()
        if watts is None:
            return None
        if not 0 <= watts <= MAX_PLAUSIBLE_W:
            self.failure_reason = IMPLAUSIBLE
            return None
        if last_reading is not None:
            last_read_at, last_watts = last_reading
            gap_s = now - last_read_at
            if 0 <= gap_s <= MAX_GAP_S:
                self._joules += gap_s * (watts + last_watts) / 2
        self._last_reading = (now, watts)
        return self._joules
