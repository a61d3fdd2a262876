"""Measures the power of a Raspberry Pi 5 from the rails of its power management chip (PMIC).

The readings come from the Pi's firmware tool, `vcgencmd pmic_read_adc`.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final

from fog_common.compat.backports import Self
from fog_common.energy.model import EnergyConfig, PmicFit
from fog_common.energy.reader import NoReading, PowerIntegrator, Sensor
from fog_common.system.board import is_pi5

_RAIL = re.compile(r"^\s*(\w+)_([AV])\s+(?:current|volt)\(\d+\)=(\d+(?:\.\d+)?)[AV]\s*$", re.MULTILINE)
RETRY_EVERY: Final = 12
"""If `vcgencmd` keeps failing, it is run only once in this many readings."""


class Pmic(PowerIntegrator, Sensor):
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
