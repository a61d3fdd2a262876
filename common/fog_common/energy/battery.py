"""The node's battery: its own gauge of energy or charge."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fog_common.compat.backports import Self
from fog_common.energy.model import EnergyConfig
from fog_common.energy.reader import ON_MAINS, Covers
from fog_common.system.sysfs import number, text

HOLD_S: Final = 600.0
"""A battery that discharges and shows the same charge for longer is not to be believed."""


class Battery:
    """Energy that a battery gave while discharging; unknown while it charges.

    A gauge of charge counts as the fall of the charge times the mean voltage meanwhile. The voltage moves with the load, so its product with
    the whole charge is not the stored energy. The gauge moves in steps: until it falls below its lowest reading, what was used since that
    step is not known yet, and is not zero.
    """

    name, source, period_s = "battery", "measured", 30.0
    covers: Covers = "node"

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._by_charge = number(folder / "energy_now") is None
        self.held = False
        self.why: str | None = None
        self._joules = 0.0
        self._lowest: int | None = None
        self._worth_j: list[float] = []
        """Joules of a unit of the gauge, at each reading since its last step."""
        self._stood: float | None = None
        """Since when the gauge has not fallen."""
        self._step(self._gauge())

    @classmethod
    def found(cls, config: EnergyConfig, root: Path) -> Self | None:
        folder = battery_folder(root)
        if folder is None:
            return None
        battery = cls(folder)
        return battery if battery._lowest is not None else None

    def read_joules(self, now: float) -> float | None:
        gauge, status = self._gauge(), text(self._folder / "status")
        self.held, self.why = False, ON_MAINS if status in {"Charging", "Full", "Not charging", "Unknown"} else None
        if gauge is None or self._lowest is None or status != "Discharging":
            self._step(gauge)
            return None
        level, worth_j = gauge
        self._worth_j.append(worth_j)
        if level < self._lowest:
            self._joules += (self._lowest - level) * sum(self._worth_j) / len(self._worth_j)
            self._step(gauge)
            return self._joules
        self._stood = now if self._stood is None else self._stood
        if now - self._stood < HOLD_S:
            self.held = True
            return self._joules
        self._lowest, self._worth_j, self.why = level, [worth_j], "its gauge does not fall"
        return None

    def _step(self, gauge: tuple[int, float] | None) -> None:
        """Count from this reading on."""
        self._lowest, self._worth_j = (None, []) if gauge is None else (gauge[0], [gauge[1]])
        self._stood = None

    def _gauge(self) -> tuple[int, float] | None:
        """(level, joules that a unit of it is worth now): energy_now in µWh, or charge_now in µAh at voltage_now in µV."""
        level = number(self._folder / ("charge_now" if self._by_charge else "energy_now"))
        microvolts = number(self._folder / "voltage_now") if self._by_charge else 1_000_000
        if level is None or microvolts is None or not (0 <= level < 1 << 31 and 0 < microvolts < 1 << 31):  # the kernel's are C ints
            return None
        return level, microvolts * 3600e-12


def battery_folder(root: Path) -> Path | None:
    """The node's own battery in /sys/class/power_supply, not that of a mouse."""
    for folder in sorted((root / "sys/class/power_supply").glob("*")):
        if text(folder / "type") == "Battery" and text(folder / "scope") != "Device":
            return folder
    return None
