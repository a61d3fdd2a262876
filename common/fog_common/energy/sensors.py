"""Lists the supported energy sensors, detects those of this machine, and chooses which ones the agent reads.

A sensor covers the whole "node", the "board" (the machine without its GPUs), or only the GPUs ("cards"). Without any
sensor, the agent estimates its energy use from CPU time and traffic.

`rapl` measures the energy of Intel and AMD processors and their DRAM, for a node's energy meter.

It reads the RAPL (Running Average Power Limit) counters. Each counts the microjoules of one domain, such as a processor
package.

`pmic` measures the power of a Raspberry Pi 5 from the rails of its power management chip (PMIC).

The readings come from the Pi's firmware tool, `vcgencmd pmic_read_adc`.

`ina3221` measures the power of NVIDIA Jetson boards with their INA3221, a chip that monitors voltage and current.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from fog_common.compat.backports import Self
from fog_common.energy.battery import Battery
from fog_common.energy.guarded_reader import GuardedReader
from fog_common.energy.model import READERS_WITHOUT_SENSOR, EnergyConfig, PmicFit
from fog_common.energy.nvml import Nvml
from fog_common.energy.reader import EnergyReader, NoReading, PowerIntegrator, Sensor, SensorCoverage
from fog_common.errors import ConfigError
from fog_common.system.board import is_pi5
from fog_common.system.guarded_calls import GuardedCaller
from fog_common.system.sysfs import read_int, read_string, scaled_product

TOTAL_RAILS: Final = ("VDD_IN", "POM_5V_IN")
"""The labels of the rail that supplies the entire board. The other rails are parts of it, so they are not added."""


class Ina3221(PowerIntegrator):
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


_RAIL = re.compile(r"^\s*(\w+)_([AV])\s+(?:current|volt)\(\d+\)=(\d+(?:\.\d+)?)[AV]\s*$", re.MULTILINE)
RETRY_EVERY: Final = 12
"""If `vcgencmd` keeps failing, it is run only once in this many readings."""


class Pmic(PowerIntegrator):
    """Sums the power of the PMIC's rails. After repeated failures it tries only occasionally.

    The chip does not see all consumers, so a linear fit (`PmicFit`) corrects the sum, and the result is labelled
    "fitted" instead of "measured".
    """

    name = "pmic"
    source = "fitted"
    period_s = 5.0

    def __init__(self, fit: PmicFit, run: Callable[[], str]) -> None:
        super().__init__(self.read_watts)
        self._fit = fit
        self._run_command = run
        self._failure_count = 0
        self._failure: str | None = None
        """What to report if the last run of `vcgencmd` gave no reading. It is repeated while runs are skipped."""

    @classmethod
    def detect(cls, config: EnergyConfig, root: Path, run: Callable[[], str] | None = None) -> Self | None:
        """Return a reader if a test reading succeeds. Otherwise return None, or raise NoReading on a Pi 5.

        Tests pass `run` in place of `vcgencmd`. The real program is looked for only if the file system `root` is `/`.
        """
        try:
            if run is None and not (root == Path("/") and shutil.which("vcgencmd")):
                raise NoReading("vcgencmd is not installed")
            return cls(config.pmic, run or run_vcgencmd).probe()
        except NoReading:
            if is_pi5(root):  # earlier models have the program, but no such PMIC
                raise
            return None

    def read_watts(self) -> float | None:
        if self._failure_count < 3 or self._failure_count % RETRY_EVERY == 0:
            try:
                rail_watts = total_rail_watts(self._run_command())
                self._failure = "vcgencmd prints no rails"  # reported only if `rail_watts` is None
            except OSError as error:
                rail_watts = None
                self._failure = f"vcgencmd fails: {error}"
            if rail_watts is not None:
                self._failure_count = 0
                return self._fit.slope * rail_watts + self._fit.offset_w
        self._failure_count += 1
        self.failure_reason = self._failure
        return None


def total_rail_watts(text: str) -> float | None:
    """Sum volts times amperes over the rails that report both, or return None if the output has no such rail."""
    rails: dict[str, dict[str, float]] = {}
    for rail, kind, value in _RAIL.findall(text):
        rails.setdefault(rail, {})[kind] = float(value)
    rail_watts = [rail["A"] * rail["V"] for rail in rails.values() if len(rail) == 2]
    return sum(rail_watts) if rail_watts else None


def run_vcgencmd() -> str:
    """Return the output of `vcgencmd pmic_read_adc`.

    Raises:
        OSError: The program is missing or slow, or may open neither /dev/vcio_gencmd nor /dev/vcio.
    """
    try:
        process = subprocess.run(
            ["vcgencmd", "pmic_read_adc"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=2.0,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise OSError("no answer within 2 s") from None
    if process.returncode:
        output = process.stderr.strip() or process.stdout.strip()
        first_line, _, _ = output.partition("\n")
        raise OSError(first_line or f"exit code {process.returncode}")
    return process.stdout


class Rapl:
    """Sums the counters of processor packages and DRAM in /sys/class/powercap.

    The counters wrap around at `max_energy_range_uj`. Only root may read them, unless access has been granted.
    """

    # Every energy reader has these attributes.
    name = "rapl"
    source = "measured"  # the readings are used as they are, without a fitted correction
    period_s = 30.0  # the longest time between two readings
    interval_open = False  # True would mean that the last reading brought no new information
    failure_reason: str | None = None
    covers: SensorCoverage = "board"  # GPUs are not included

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
