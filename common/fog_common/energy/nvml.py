"""NVIDIA cards: NVML. The library is native code that may crash or hang, so it is loaded by a child process, which runs this module."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import weakref
from pathlib import Path
from typing import Final

from fog_common.compat.backports import Self
from fog_common.energy.model import EnergyConfig
from fog_common.energy.reader import Covers, Integral, NoReading
from fog_common.system.board import has_nvidia_driver
from fog_common.system.child_process import environment

LIBRARY: Final = "libnvidia-ml.so.1"
CALL_S: Final = 30
"""The child ends if the library keeps it for longer."""
RETRY_EVERY: Final = 12
"""Readings for one start of a child that keeps ending."""
UNKNOWN: Final = "unknown"


class Nvml:
    """All graphics cards of the node. The child answers a line with the time by a line with the joules since its start, or UNKNOWN."""

    name, source, period_s, held = "nvml", "measured", 1.0, False
    why: str | None = None
    covers: Covers = "cards"

    def __init__(self, library: str) -> None:
        self._library, self._misses = library, 0
        self._start()

    @classmethod
    def found(cls, config: EnergyConfig, root: Path, library: str = LIBRARY) -> Self | None:
        """The library speaks of this machine, so that it is opened only on the real root. WSL has the library without the driver."""
        if root != Path("/") or not (config.reader == "nvml" or has_nvidia_driver() or os.path.exists("/dev/dxg")):
            return None
        nvml = cls(library)
        if not nvml._ended:
            return nvml
        if nvml._child.returncode:
            raise NoReading(nvml.why)
        return None

    def read_joules(self, now: float) -> float | None:
        if self._ended:
            self._misses += 1
            if self._misses % RETRY_EVERY == 0:
                self._start()
            return None  # also after a start, from which the total begins anew
        assert self._child.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self._child.stdin.write(f"{now}\n".encode())
        return self._number()

    def _start(self) -> None:
        command = [sys.executable, "-m", __name__, self._library]
        self._child = subprocess.Popen(
            command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment()
        )
        self._ended, self.why = False, None
        self._end = weakref.finalize(self, _end, self._child)
        self.period_s = self._number() or self.period_s

    def _number(self) -> float | None:
        assert self._child.stdout is not None
        if line := self._child.stdout.readline(100).decode().strip():
            return None if line == UNKNOWN else float(line)
        code = self._child.wait()
        self._end()
        self._ended, self.why = True, "NVIDIA's library hangs" if code == -signal.SIGALRM else "NVIDIA's library crashes" if code else None
        return None


def _end(child: subprocess.Popen[bytes]) -> None:
    child.kill()
    for pipe in (child.stdin, child.stdout):
        assert pipe is not None
        pipe.close()
    with contextlib.suppress(subprocess.TimeoutExpired):  # a driver may hold it
        child.wait(0.1)


class Cards:
    """The cards in the child: their energy counter (mJ) where all have one, else their power integrated."""

    def __init__(self, library: ctypes.CDLL, cards: list[ctypes.c_void_p]) -> None:
        self._library, self._cards = library, cards
        self._first = [self._energy(card) for card in cards]
        self._power = Integral(self._watts)
        self.period_s = 1.0 if None in self._first else 30.0

    @classmethod
    def opened(cls, library: str) -> Self | None:
        """None without a card that gives a reading. On a Jetson Orin the library lists a card, and supports neither figure."""
        try:
            nvml = ctypes.CDLL(library)
            count = ctypes.c_uint(0)
            if nvml.nvmlInit_v2() or nvml.nvmlDeviceGetCount_v2(ctypes.byref(count)):
                return None
            cards = [ctypes.c_void_p() for _ in range(min(count.value, 256))]
            cards = [card for i, card in enumerate(cards) if nvml.nvmlDeviceGetHandleByIndex_v2(ctypes.c_uint(i), ctypes.byref(card)) == 0]
            cards = [card for card in cards if cls(nvml, [card]).read_joules(0.0) is not None]
        except (OSError, AttributeError):
            return None
        return cls(nvml, cards) if cards else None

    def read_joules(self, now: float) -> float | None:
        if self.period_s == 1.0:
            return self._power.read_joules(now)
        total = 0.0
        for card, first in zip(self._cards, self._first, strict=True):
            reading = self._energy(card)
            if reading is None or first is None:
                return None
            total += reading - first
        return total

    def _energy(self, card: ctypes.c_void_p) -> float | None:
        value = ctypes.c_ulonglong(0)
        return value.value / 1e3 if self._library.nvmlDeviceGetTotalEnergyConsumption(card, ctypes.byref(value)) == 0 else None

    def _watts(self) -> float | None:
        total = 0.0
        for card in self._cards:
            value = ctypes.c_uint(0)
            if self._library.nvmlDeviceGetPowerUsage(card, ctypes.byref(value)):
                return None
            total += value.value / 1e3
        return total


def _answer(library: str) -> None:
    """The child: print the period, then a reading for each line. It ends with its input, or by the alarm within the library."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the agent, which may drain first
    answers = os.dup(1)
    os.dup2(2, 1)  # the library may print
    signal.alarm(CALL_S)
    if (cards := Cards.opened(library)) is None:
        return
    os.write(answers, f"{cards.period_s}\n".encode())
    signal.alarm(0)
    for line in sys.stdin:
        signal.alarm(CALL_S)
        joules = cards.read_joules(float(line))
        signal.alarm(0)
        os.write(answers, f"{UNKNOWN if joules is None else joules}\n".encode())


if __name__ == "__main__":
    _answer(sys.argv[1])
    os._exit(0)  # without the library's own handlers
