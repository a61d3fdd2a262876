"""Measures the energy of NVIDIA GPUs through the NVIDIA Management Library (NVML), for a node's energy meter.

The library is native code that may crash or hang, so it is loaded in a child process, which runs this module.
"""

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
from fog_common.energy.reader import NoReading, PowerIntegrator, Sensor
from fog_common.system.board import has_nvidia_driver
from fog_common.system.child_process import child_environment

LIBRARY: Final = "libnvidia-ml.so.1"
CALL_TIMEOUT_S: Final = 30
"""The child is killed if a call into the library takes longer than this."""
RETRY_EVERY: Final = 12
"""A child that keeps exiting is restarted only once in this many readings."""
UNKNOWN: Final = "unknown"


class Nvml(Sensor):
    """Reads all GPUs of the node through the child process.

    The parent writes a line with the time. The child answers with a line that has the joules since its start, or
    UNKNOWN.
    """

    name = "nvml"
    period_s = 1.0
    covers = "cards"

    def __init__(self, library: str) -> None:
        self._library = library
        self._failure_count = 0
        self._start_child()

    @classmethod
    def detect(cls, config: EnergyConfig, root: Path, library: str = LIBRARY) -> Self | None:
        """Return a reader if the machine has a readable GPU.

        `root` is the folder under which energy readers look for /sys. The library always describes the real machine, so
        it is opened only if `root` is `/`. WSL has the library without the driver, and is recognised by /dev/dxg.
        """
        if root != Path("/") or not (config.reader == "nvml" or has_nvidia_driver() or os.path.exists("/dev/dxg")):
            return None
        nvml = cls(library)
        if not nvml._child_exited:
            return nvml
        if nvml._child.returncode:
            raise NoReading(nvml.failure_reason)
        return None

    def read_joules(self, now: float) -> float | None:
        if self._child_exited:
            self._failure_count += 1
            if self._failure_count % RETRY_EVERY == 0:
                self._start_child()
            return None  # also after a restart, which resets the total
        assert self._child.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self._child.stdin.write(f"{now}\n".encode())
        return self._read_reply()

    def _start_child(self) -> None:
        command = [sys.executable, "-m", __name__, self._library]
        self._child = subprocess.Popen(
            command,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=child_environment(),
        )
        self._child_exited = False
        self.failure_reason = None
        self._finaliser = weakref.finalize(self, _kill_child, self._child)
        self.period_s = self._read_reply() or self.period_s  # the child's first line is its sampling period

    def _read_reply(self) -> float | None:
        assert self._child.stdout is not None
        if line := self._child.stdout.readline(100).decode().strip():
            return None if line == UNKNOWN else float(line)
        code = self._child.wait()
        self._finaliser()
        self._child_exited = True
        if code:
            self.failure_reason = "NVIDIA's library hangs" if code == -signal.SIGALRM else "NVIDIA's library crashes"
        return None


def _kill_child(child: subprocess.Popen[bytes]) -> None:
    child.kill()
    for pipe in (child.stdin, child.stdout):
        assert pipe is not None
        pipe.close()
    with contextlib.suppress(subprocess.TimeoutExpired):  # it may be stuck in the driver
        child.wait(0.1)


class NvmlDevices:
    """Reads the GPUs inside the child process.

    It uses their energy counters (in mJ) if all have one, and otherwise integrates their power (in mW). Each function
    of NVML returns 0 on success.
    """

    def __init__(self, library: ctypes.CDLL, devices: list[ctypes.c_void_p]) -> None:
        self._library = library
        self._devices = devices
        self._initial_joules = [self._read_energy(device) for device in devices]
        self._power_integrator = PowerIntegrator(self._read_watts)
        self._integrates_power = None in self._initial_joules
        self.period_s = 1.0 if self._integrates_power else 30.0

    @classmethod
    def open(cls, library: str) -> Self | None:
        """Open the library, or return None if no GPU gives a reading.

        On a Jetson Orin the library lists a GPU, but reports neither its energy nor its power.
        """
        try:
            nvml = ctypes.CDLL(library)
            count = ctypes.c_uint(0)
            if nvml.nvmlInit_v2() or nvml.nvmlDeviceGetCount_v2(ctypes.byref(count)):
                return None
            devices = []
            for index in range(min(count.value, 256)):
                device = ctypes.c_void_p()
                if nvml.nvmlDeviceGetHandleByIndex_v2(ctypes.c_uint(index), ctypes.byref(device)) == 0:
                    devices.append(device)
            # Try each GPU by itself, and keep those that give a reading.
            devices = [device for device in devices if cls(nvml, [device]).read_joules(0.0) is not None]
        except (OSError, AttributeError):
            return None
        return cls(nvml, devices) if devices else None

    def read_joules(self, now: float) -> float | None:
        if self._integrates_power:
            return self._power_integrator.read_joules(now)
        total = 0.0
        for device, initial_j in zip(self._devices, self._initial_joules, strict=True):
            reading = self._read_energy(device)
            if reading is None or initial_j is None:
                return None
            total += reading - initial_j
        return total

    def _read_energy(self, device: ctypes.c_void_p) -> float | None:
        millijoules = ctypes.c_ulonglong(0)
        if self._library.nvmlDeviceGetTotalEnergyConsumption(device, ctypes.byref(millijoules)) != 0:
            return None
        return millijoules.value / 1e3

    def _read_watts(self) -> float | None:
        total = 0.0
        for device in self._devices:
            milliwatts = ctypes.c_uint(0)
            if self._library.nvmlDeviceGetPowerUsage(device, ctypes.byref(milliwatts)):
                return None
            total += milliwatts.value / 1e3
        return total


def _run_child(library: str) -> None:
    """Run the child, which prints its sampling period and then one reading for each line of input.

    It exits at the end of its input, or by SIGALRM if the library hangs.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the parent, which may finish its work first
    reply_fd = os.dup(1)
    os.dup2(2, 1)  # keeps anything that the library prints out of the replies
    signal.alarm(CALL_TIMEOUT_S)
    if (devices := NvmlDevices.open(library)) is None:
        return
    os.write(reply_fd, f"{devices.period_s}\n".encode())
    signal.alarm(0)
    for line in sys.stdin:
        signal.alarm(CALL_TIMEOUT_S)
        joules = devices.read_joules(float(line))
        signal.alarm(0)
        os.write(reply_fd, f"{UNKNOWN if joules is None else joules}\n".encode())


if __name__ == "__main__":
    _run_child(sys.argv[1])
    os._exit(0)  # skip the library's exit handlers
