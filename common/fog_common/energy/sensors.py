"""The registry of energy sensors, and the choice among those of this machine."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Final

from fog_common.energy.battery import Battery
from fog_common.energy.guarded_reader import Guarded
from fog_common.energy.ina3221 import Ina3221
from fog_common.energy.model import WITHOUT_SENSOR, EnergyConfig
from fog_common.energy.nvml import Nvml
from fog_common.energy.pmic import Pmic
from fog_common.energy.rapl import Rapl
from fog_common.energy.reader import Reader, Sensor
from fog_common.errors import ConfigError
from fog_common.system.guarded_calls import Errand

SENSORS: Final[dict[str, type[Sensor]]] = {
    "pmic": Pmic,
    "ina3221": Ina3221,
    "rapl": Rapl,
    "battery": Battery,
    "nvml": Nvml,
}
"""Value of `energy.reader` -> sensor, in the order in which `auto` tries them. Sensors of cards come last."""
AGAIN_S: Final = 60.0
"""Seconds between searches for a sensor that has failed."""


def check_reader(name: str) -> None:
    """ConfigError if `energy.reader` names neither a sensor of the registry nor a choice without one."""
    allowed = ("auto", *WITHOUT_SENSOR, *SENSORS)
    if name not in allowed:
        raise ConfigError(f"energy.reader: expected one of {', '.join(allowed)}, got {name!r}")


class Search:
    """Looks for all sensors that the configuration allows, each in an `Errand`. One that is slow joins later, and one that is there but
    fails, or is named and missing, is looked for again."""

    def __init__(self, config: EnergyConfig, root: Path, wait_s: float) -> None:
        """wait_s: as of `Errand`. ConfigError if the configured name is unknown."""
        check_reader(config.reader)
        self._config, self._root, self._wait_s = config, root, wait_s
        self._open: dict[str, Errand[Reader]] = {name: Errand(name, wait_s, keeps=True) for name in SENSORS if config.reader in {"auto", name}}
        self._again_at: float | None = None
        self._found: dict[str, Reader] = {}
        self.failures: dict[str, str] = {}
        """Sensor -> why it cannot be read, of those that would be among the readers."""
        self._look()

    def again(self, now: float) -> None:
        """Look again for those that have failed, if it is time."""
        if self._again_at is not None and now < self._again_at:
            return
        if self._again_at is not None:
            self._look()
        self._again_at = now + AGAIN_S

    def _look(self) -> None:
        for name, errand in self._open.items():
            errand.start(partial(SENSORS[name].found, self._config, self._root))

    def readers(self) -> list[Reader]:
        """One of the board, and one of the graphics cards unless the board's covers the node. [] = model only."""
        for name, errand in list(self._open.items()):
            if (answer := errand.answer()) is None:
                continue
            if answer.value is None and (answer.failure or name == self._config.reader):
                self.failures[name] = answer.failure or "it is missing, or closed to the agent's user"
                continue
            del self._open[name]
            self.failures.pop(name, None)
            if answer.value is not None:
                self._found[name] = Guarded(answer.value, self._wait_s)
        return self._chosen()

    def _chosen(self) -> list[Reader]:
        """Choose among those found, and forget the sensors that these make needless."""
        chosen: list[Reader] = []
        for name, sensor in SENSORS.items():
            if any(reader.covers == "node" or (reader.covers == "cards") == (sensor.covers == "cards") for reader in chosen):
                for known in (self._open, self._found, self.failures):
                    known.pop(name, None)
            elif name in self._found:
                chosen.append(self._found[name])
        return chosen
