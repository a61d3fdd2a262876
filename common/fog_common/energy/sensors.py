"""Lists the supported energy sensors, detects those of this machine, and chooses which ones the agent reads.

A sensor covers the whole "node", the "board" (the machine without its GPUs), or only the GPUs ("cards"). Without any
sensor, the agent estimates its energy use from CPU time and traffic.
"""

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
"""The sensors by their value of the key `energy.reader`, in the order in which `auto` tries them.

They are the power chips of a Raspberry Pi 5 and of a Jetson, the counters of x86 processors, the battery, and NVIDIA
GPUs. GPU sensors must come last.
"""
RETRY_INTERVAL_S: Final = 60.0


def check_reader(name: str) -> None:
    """Raise ConfigError unless `name` is a valid value of `energy.reader`."""
    allowed = ("auto", *READERS_WITHOUT_SENSOR, *SENSORS)
    if name not in allowed:
        raise ConfigError(f"energy.reader: expected one of {', '.join(allowed)}, got {name!r}")


class SensorDiscovery:
    """Detects the sensors that the configuration allows, each in a background thread.

    A sensor that is slow to answer is added later. Detection is retried for a sensor that is present but fails, and for
    one that the configuration names but that is missing.
    """

    def __init__(self, config: EnergyConfig, root: Path, wait_s: float) -> None:
        """Start the detection, waiting at most `wait_s` for each sensor. Raise ConfigError for an unknown reader."""
        check_reader(config.reader)
        self._config = config
        self._root = root
        self._wait_s = wait_s
        # A sensor may hang. GuardedCaller and GuardedReader therefore call it in a thread, and limit the wait.
        self._pending_probes: dict[str, GuardedCaller[EnergyReader]] = {
            name: GuardedCaller(name, wait_s, keep_late_result=True)
            for name in SENSORS
            if config.reader in {"auto", name}
        }
        self._retry_at: float | None = None
        self._detected_readers: dict[str, EnergyReader] = {}
        self.failures: dict[str, str] = {}
        """The reason for each sensor that would be used, but cannot be read."""
        self._start_probes()

    def retry_if_due(self, now: float) -> None:
        """Probe the failed sensors again if RETRY_INTERVAL_S has passed."""
        if self._retry_at is not None and now < self._retry_at:
            return
        if self._retry_at is not None:
            self._start_probes()
        self._retry_at = now + RETRY_INTERVAL_S

    def _start_probes(self) -> None:
        for name, probe in self._pending_probes.items():
            probe.start(partial(SENSORS[name].detect, self._config, self._root))

    def readers(self) -> list[EnergyReader]:
        """Return the readers to use, or an empty list if no sensor works.

        There is at most one for the board, and one for the GPUs unless the first covers the entire node.
        """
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
        """Choose among the detected readers, and forget the sensors that the choice makes redundant."""
        selected: list[EnergyReader] = []
        for name, sensor in SENSORS.items():
            if any(_overlaps(reader, sensor) for reader in selected):
                for table in (self._pending_probes, self._detected_readers, self.failures):
                    table.pop(name, None)
            elif name in self._detected_readers:
                selected.append(self._detected_readers[name])
        return selected


def _overlaps(selected_reader: EnergyReader, sensor: type[Sensor]) -> bool:
    """Whether the sensor would count energy that the selected reader already counts."""
    return selected_reader.covers == "node" or (selected_reader.covers == "cards") == (sensor.covers == "cards")
