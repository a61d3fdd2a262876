"""The registry of energy sensors, and the choice among those of this machine."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Final

from fog_common.energy.battery import Battery
from fog_common.energy.guarded_reader import GuardedReader
from fog_common.energy.ina3221 import Ina3221
from fog_common.energy.model import READERS_WITHOUT_SENSOR, EnergyConfig
from fog_common.energy.nvml import Nvml
from fog_common.energy.pmic import Pmic
from fog_common.energy.rapl import Rapl
from fog_common.energy.reader import EnergyReader, Sensor
from fog_common.errors import ConfigError
from fog_common.system.guarded_calls import GuardedCaller

SENSORS: Final[dict[str, type[Sensor]]] = {
    "pmic": Pmic,
    "ina3221": Ina3221,
    "rapl": Rapl,
    "battery": Battery,
    "nvml": Nvml,
}
"""Value of `energy.reader` -> sensor, in the order in which `auto` tries them. Sensors of cards come last."""
RETRY_INTERVAL_S: Final = 60.0
"""Seconds between searches for a sensor that has failed."""


def check_reader(name: str) -> None:
    """ConfigError if `energy.reader` names neither a sensor of the registry nor a choice without one."""
    allowed = ("auto", *READERS_WITHOUT_SENSOR, *SENSORS)
    if name not in allowed:
        raise ConfigError(f"energy.reader: expected one of {', '.join(allowed)}, got {name!r}")


class SensorDiscovery:
    """Looks for all sensors that the configuration allows, each in an `GuardedCaller`. One that is slow joins later, and one that is there but
    fails, or is named and missing, is looked for again."""

    def __init__(self, config: EnergyConfig, root: Path, wait_s: float) -> None:
        """wait_s: as of `GuardedCaller`. ConfigError if the configured name is unknown."""
        check_reader(config.reader)
        self._config, self._root, self._wait_s = config, root, wait_s
        self._pending_probes: dict[str, GuardedCaller[EnergyReader]] = {
            name: GuardedCaller(name, wait_s, keep_late_result=True)
            for name in SENSORS
            if config.reader in {"auto", name}
        }
        self._retry_at: float | None = None
        self._detected_readers: dict[str, EnergyReader] = {}
        self.failures: dict[str, str] = {}
        """Sensor -> why it cannot be read, of those that would be among the readers."""
        self._start_probes()

    def retry_if_due(self, now: float) -> None:
        """Look again for those that have failed, if it is time."""
        if self._retry_at is not None and now < self._retry_at:
            return
        if self._retry_at is not None:
            self._start_probes()
        self._retry_at = now + RETRY_INTERVAL_S

    def _start_probes(self) -> None:
        for name, probe in self._pending_probes.items():
            probe.start(partial(SENSORS[name].detect, self._config, self._root))

    def readers(self) -> list[EnergyReader]:
        """One of the board, and one of the graphics cards unless the board's covers the node. [] = model only."""
        for name, probe in list(self._pending_probes.items()):
            if (result := probe.take_result()) is None:
                continue
            if result.value is None and (result.failure or name == self._config.reader):
                self.failures[name] = result.failure or "it is missing, or closed to the agent's user"
                continue
            del self._pending_probes[name]
            self.failures.pop(name, None)
            if result.value is not None:
                self._detected_readers[name] = GuardedReader(result.value, self._wait_s)
        return self._select_readers()

    def _select_readers(self) -> list[EnergyReader]:
        """Choose among those found, and forget the sensors that these make needless."""
        selected: list[EnergyReader] = []
        for name, sensor in SENSORS.items():
            if any(
                reader.covers == "node" or (reader.covers == "cards") == (sensor.covers == "cards")
                for reader in selected
            ):
                for table in (self._pending_probes, self._detected_readers, self.failures):
                    table.pop(name, None)
            elif name in self._detected_readers:
                selected.append(self._detected_readers[name])
        return selected
