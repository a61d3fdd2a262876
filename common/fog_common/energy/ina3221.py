"""Measures the power of NVIDIA Jetson boards with their INA3221, a chip that monitors voltage and current."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from fog_common.compat.backports import Self
from fog_common.energy.model import EnergyConfig
from fog_common.energy.reader import PowerIntegrator, Sensor
from fog_common.system.sysfs import read_int, read_string, scaled_product

TOTAL_RAILS: Final = ("VDD_IN", "POM_5V_IN")
"""The labels of the rail that supplies the entire board. The other rails are parts of it, so they are not added."""


class Ina3221(PowerIntegrator, Sensor):
    """Reads the board's total rail from hwmon, where JetPack 5 and later expose it. AGX boards have no such rail."""

    name = "ina3221"

    def __init__(self, millivolts: Path, milliamps: Path) -> None:
        super().__init__(lambda: scaled_product(read_int(millivolts), read_int(milliamps), 1e-6))

    @classmethod
    def detect(cls, config: EnergyConfig, root: Path) -> Self | None:
        """Return a reader that has passed a test reading, or None without such a rail. `root` contains `sys`."""
        for folder in sorted((root / "sys/bus/i2c/devices").glob("*/hwmon/hwmon*")):
            if read_string(folder / "name") != "ina3221":
                continue
            for label in sorted(folder.glob("in*_label")):
                if read_string(label) in TOTAL_RAILS:
                    channel = label.name.removeprefix("in").removesuffix("_label")
                    return cls(folder / f"in{channel}_input", folder / f"curr{channel}_input").probe()
        return None
