"""Measures a node's energy use with its battery's gauge, the remaining level that Linux reports in sysfs."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fog_common.compat.backports import Self
from fog_common.energy.model import EnergyConfig
from fog_common.energy.reader import ON_MAINS, Sensor
from fog_common.system.sysfs import read_int, read_string

GAUGE_STUCK_TIMEOUT_S: Final = 600.0
"""If a discharging battery shows the same level for longer than this, its gauge is not trusted."""
JOULES_PER_MICROAMP_HOUR_MICROVOLT: Final = 3600e-12


class Battery(Sensor):
    """Reads the energy that a battery has supplied while discharging. While it charges, the energy is unknown.

    If the gauge reports charge, the energy is the drop in charge times the mean voltage during that drop. Voltage times
    the full charge would not give the stored energy, because the voltage varies with the load.

    The gauge moves in steps. Until it falls below its lowest reading so far, the energy used since the last step is not
    yet known. The reader then sets `interval_open`, which tells the energy meter to extend its current accounting
    interval instead of recording zero joules for it.
    """

    name = "battery"
    period_s = 30.0
    covers = "node"  # it measures the whole machine

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._reports_charge = read_int(folder / "energy_now") is None
        self._joules = 0.0
        self._lowest_level: int | None = None
        self._joules_per_unit: list[float] = []
        """What one unit of the gauge was worth in joules, at each reading since its last step."""
        self._unchanged_since: float | None = None
        """The time since which the gauge has not fallen."""
        self._reset_baseline(self._read_gauge())

    @classmethod
    def detect(cls, config: EnergyConfig, root: Path) -> Self | None:
        folder = battery_folder(root)
        if folder is None:
            return None
        battery = cls(folder)
        return battery if battery._lowest_level is not None else None

    def read_joules(self, now: float) -> float | None:
        """Return the joules supplied since this reader was created, or None while they cannot be measured."""
        gauge = self._read_gauge()
        status = read_string(self._folder / "status")
        self.interval_open = False
        # ON_MAINS means "not discharging", the one reason for a missing reading that is not a fault of the sensor.
        self.failure_reason = ON_MAINS if status in {"Charging", "Full", "Not charging", "Unknown"} else None
        if gauge is None or self._lowest_level is None or status != "Discharging":
            self._reset_baseline(gauge)
            return None
        level, joules_per_unit = gauge
        self._joules_per_unit.append(joules_per_unit)
        if level < self._lowest_level:
            self._joules += (self._lowest_level - level) * sum(self._joules_per_unit) / len(self._joules_per_unit)
            self._reset_baseline(gauge)
            return self._joules
        if self._unchanged_since is None:
            self._unchanged_since = now
        if now - self._unchanged_since < GAUGE_STUCK_TIMEOUT_S:
            self.interval_open = True
            return self._joules
        self._lowest_level = level
        self._joules_per_unit = [joules_per_unit]
        self.failure_reason = "its gauge does not fall"
        return None

    def _reset_baseline(self, gauge: tuple[int, float] | None) -> None:
        """Count from this reading on."""
        if gauge is None:
            self._lowest_level = None
            self._joules_per_unit = []
        else:
            self._lowest_level, joules_per_unit = gauge
            self._joules_per_unit = [joules_per_unit]
        self._unchanged_since = None

    def _read_gauge(self) -> tuple[int, float] | None:
        """Return the level and the joules that one unit of it is worth now, or None without a valid reading.

        The level is `energy_now` in µWh, or `charge_now` in µAh, which is valued at `voltage_now` in µV. One µWh is
        worth as much as one µAh at one volt.
        """
        level = read_int(self._folder / ("charge_now" if self._reports_charge else "energy_now"))
        microvolts = read_int(self._folder / "voltage_now") if self._reports_charge else 1_000_000
        # The kernel reports these as C ints.
        if level is None or microvolts is None or not (0 <= level < 1 << 31 and 0 < microvolts < 1 << 31):
            return None
        return level, microvolts * JOULES_PER_MICROAMP_HOUR_MICROVOLT


def battery_folder(root: Path) -> Path | None:
    """Find the node's battery in /sys/class/power_supply, skipping those of peripherals such as a mouse."""
    for folder in sorted((root / "sys/class/power_supply").glob("*")):
        if read_string(folder / "type") == "Battery" and read_string(folder / "scope") != "Device":
            return folder
    return None
