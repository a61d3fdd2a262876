"""Measures the energy of Intel and AMD processors and their DRAM, for a node's energy meter.

It reads the RAPL (Running Average Power Limit) counters. Each counts the microjoules of one domain, such as a processor
package.
"""

from __future__ import annotations

from pathlib import Path

from fog_common.compat.backports import Self
from fog_common.energy.model import EnergyConfig
from fog_common.energy.reader import Sensor
from fog_common.system.sysfs import read_int, read_string


class Rapl(Sensor):
    """Sums the counters of processor packages and DRAM in /sys/class/powercap.

    The counters wrap around at `max_energy_range_uj`. Only root may read them, unless access has been granted.
    """

    name = "rapl"
    period_s = 30.0
    covers = "board"  # GPUs are not included

    def __init__(self, domains: list[Path]) -> None:
        self._domains = domains
        self._last_readings = [read_int(domain / "energy_uj") for domain in domains]
        self._counter_ranges = [read_int(domain / "max_energy_range_uj") for domain in domains]
        self._joules = 0.0

    @classmethod
    def detect(cls, config: EnergyConfig, root: Path) -> Self | None:
        """Return a reader, or None if no counter is readable. `root` is the root of the file system."""
        domains = []
        for domain in sorted((root / "sys/class/powercap").glob("intel-rapl:*")):
            name = read_string(domain / "name") or ""
            if (name.startswith("package") or name == "dram") and read_int(domain / "energy_uj") is not None:
                domains.append(domain)
        return cls(domains) if domains else None

    def read_joules(self, now: float) -> float | None:
        """Return the joules since this reader was created, or None if those since the last reading are unknown."""
        readings = [read_int(domain / "energy_uj") for domain in self._domains]
        last_readings, self._last_readings = self._last_readings, readings
        delta_uj = 0.0
        for reading, last, counter_range in zip(readings, last_readings, self._counter_ranges, strict=True):
            if reading is None or last is None:
                return None
            if reading >= last:
                delta_uj += reading - last
            elif counter_range:  # the counter has wrapped around
                delta_uj += reading + counter_range - last
            else:
                return None
        self._joules += delta_uj / 1e6
        return self._joules
