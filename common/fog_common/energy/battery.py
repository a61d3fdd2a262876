"""The node's battery: its own gauge of energy or charge."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fog_common.compat.backports import Self
from fog_common.energy.model import EnergyConfig
from fog_common.energy.reader import ON_MAINS, SensorCoverage
from fog_common.system.sysfs import read_int, read_string

GAUGE_STUCK_TIMEOUT_S: Final = 600.0
"""A battery that discharges and shows the same charge for longer is not to be believed."""


class Battery:
    """Energy that a battery gave while discharging; unknown while it charges.

    A gauge of charge counts as the fall of the charge times the mean voltage meanwhile. The voltage moves with the load, so its product with
    the whole charge is not the stored energy. The gauge moves in steps: until it falls below its lowest reading, what was used since that
    step is not known yet, and is not zero.
    """

    name, source, period_s = "battery", "measured", 30.0
    covers: SensorCoverage = "node"

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._reports_charge = read_int(folder / "energy_now") is None
        self.interval_open = False
        self.failure_reason: str | None = None
        self._joules = 0.0
        self._lowest_level: int | None = None
        self._joules_per_unit: list[float] = []
        """Joules of a unit of the gauge, at each reading since its last step."""
        self._unchanged_since: float | None = None
        """Since when the gauge has not fallen."""
        self._reset_baseline(self._read_gauge())

    @classmethod
    def detect(cls, config: EnergyConfig, root: Path) -> Self | None:
        folder = battery_folder(root)
        if folder is None:
            return None
        battery = cls(folder)
        return battery if battery._lowest_level is not None else None

    def read_joules(self, now: float) -> float | None:
        gauge, status = self._read_gauge(), read_string(self._folder / "status")
        self.interval_open, self.failure_reason = (
            False,
            ON_MAINS if status in {"Charging", "Full", "Not charging", "Unknown"} else None,
        )
        if gauge is None or self._lowest_level is None or status != "Discharging":
            self._reset_baseline(gauge)
            return None
        level, joules_per_unit = gauge
        self._joules_per_unit.append(joules_per_unit)
        if level < self._lowest_level:
            self._joules += (self._lowest_level - level) * sum(self._joules_per_unit) / len(self._joules_per_unit)
            self._reset_baseline(gauge)
            return self._joules
        self._unchanged_since = now if self._unchanged_since is None else self._unchanged_since
        if now - self._unchanged_since < GAUGE_STUCK_TIMEOUT_S:
            self.interval_open = True
            return self._joules
        self._lowest_level, self._joules_per_unit, self.failure_reason = (
            level,
            [joules_per_unit],
            "its gauge does not fall",
        )
        return None

    def _reset_baseline(self, gauge: tuple[int, float] | None) -> None:
        """Count from this reading on."""
        self._lowest_level, self._joules_per_unit = (None, []) if gauge is None else (gauge[0], [gauge[1]])
        self._unchanged_since = None

    def _read_gauge(self) -> tuple[int, float] | None:
        """(level, joules that a unit of it is worth now): energy_now in µWh, or charge_now in µAh at voltage_now in µV."""
        level = read_int(self._folder / ("charge_now" if self._reports_charge else "energy_now"))
        microvolts = read_int(self._folder / "voltage_now") if self._reports_charge else 1_000_000
        if (
            level is None or microvolts is None or not (0 <= level < 1 << 31 and 0 < microvolts < 1 << 31)
        ):  # the kernel's are C ints
            return None
        return level, microvolts * 3600e-12


def battery_folder(root: Path) -> Path | None:
    """The node's own battery in /sys/class/power_supply, not that of a mouse."""
    for folder in sorted((root / "sys/class/power_supply").glob("*")):
        if read_string(folder / "type") == "Battery" and read_string(folder / "scope") != "Device":
            return folder
    return None
