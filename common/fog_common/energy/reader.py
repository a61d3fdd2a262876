"""The contract of a sensor: joules since the reader was made, or None. `PowerIntegrator` makes joules of watts.

None means unknown for now (a sensor failed, a battery is charging), never zero.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal, Protocol

from fog_common.compat.backports import Self
from fog_common.energy.model import EnergyConfig
from fog_common.errors import FogError

SensorCoverage = Literal["node", "board", "cards"]
"""node: all of it, graphics cards included. board: the node without its cards. cards: the graphics cards only."""

MAX_GAP_S: Final = 120.0
"""A power sensor that was not read for so long says nothing about the time between."""
MAX_PLAUSIBLE_W: Final = 20_000.0
"""No node draws more."""
NO_READING: Final = "it gives no reading"
IMPLAUSIBLE: Final = "its readings are implausible"
ON_MAINS: Final = "it is not discharging"
"""The one reason for a missing reading that is no fault."""


class NoReading(FogError):
    """The machine has the sensor, but it cannot be read. The message says why."""


class EnergyReader(Protocol):
    name: str
    source: str
    """The kind of truth: measured, or fitted (a correction from the literature)."""
    covers: SensorCoverage
    period_s: float
    """Read at least this often: 1 s for a sensor of watts."""
    interval_open: bool
    """The last reading says nothing about the time since the one before: the interval goes on until the next."""
    failure_reason: str | None
    """Why the last reading was None, for a person; None if the reason is not known."""

    def read_joules(self, now: float) -> float | None: ...


class Sensor(EnergyReader, Protocol):
    """A kind of reader that can be looked for: a row of the registry. Its name is the value of `energy.reader`."""

    @classmethod
    def detect(cls, config: EnergyConfig, root: Path) -> Self | None:
        """The reader of this machine, once it has given a reading; None if the machine has no such sensor. root: holds /sys; tests use a folder.

        NoReading if the sensor is there and should be readable, but is not.
        """


class PowerIntegrator:
    """Joules from a sensor of watts: trapezoids between readings. A gap (no reading, or too long ago) is not bridged."""

    name = "integral"
    source = "measured"
    covers: SensorCoverage = "node"
    period_s = 1.0
    interval_open = False
    failure_reason: str | None = None

    def __init__(self, read_watts: Callable[[], float | None]) -> None:
        self._read_watts = read_watts
        self._joules = 0.0
        self._last_reading: tuple[float, float] | None = None

    def probe(self) -> Self:
        """This reader, if it gives a reading; NoReading if not. The reading counts for nothing."""
        total, self._last_reading = self.read_joules(0.0), None
        if total is None:
            raise NoReading(self.failure_reason or NO_READING)
        return self

    def read_joules(self, now: float) -> float | None:
        last_reading, self._last_reading, self.failure_reason = self._last_reading, None, None
        watts = self._read_watts()
        if watts is None:
            return None
        if not 0 <= watts <= MAX_PLAUSIBLE_W:
            self.failure_reason = IMPLAUSIBLE
            return None
        if last_reading is not None and 0 <= now - last_reading[0] <= MAX_GAP_S:
            self._joules += (now - last_reading[0]) * (watts + last_reading[1]) / 2
        self._last_reading = (now, watts)
        return self._joules
