"""Fakes every kind of energy sensor, for tests that the agent can still read them inside its systemd sandbox.

The fakes of a Raspberry Pi's program vcgencmd and of NVIDIA's management library (NVML) open the same devices as the
real ones.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

from support.boards import VCGENCMD_OUTPUT, battery_tree, jetson_tree, rapl_tree

PROBE_SCRIPT: Final = """
import sys
from pathlib import Path
from fog_common.energy.model import EnergyConfig
from fog_common.energy.sensors import SENSORS
sensors = [kind.detect(EnergyConfig(), Path("/")) or kind.detect(EnergyConfig(), Path(sys.argv[1])) for kind in SENSORS.values()]
print("sensors:", *(sensor.name for sensor in sensors if sensor and sensor.read_joules(0.0) is not None))
"""
"""A Python program that prints the sensors that it can read. Its argument is the folder with the fake /sys."""
DEVICES: Final = ("/dev/vcio_gencmd", "/dev/nvidiactl")
NVML_SOURCE: Final = """
#include <fcntl.h>
int nvmlInit_v2(void) { return open("/dev/nvidiactl", O_RDWR) < 0; }
int nvmlDeviceGetCount_v2(unsigned *count) { *count = 1; return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, void **card) { *card = 0; return 0; }
int nvmlDeviceGetTotalEnergyConsumption(void *card, unsigned long long *millijoules) { *millijoules = 7; return 0; }
"""


def write_fake_sensors(folder: Path) -> Path:
    """Write sys/, bin/vcgencmd and lib/libnvidia-ml.so.1 into a folder. This needs a C compiler."""
    battery_tree(jetson_tree(rapl_tree(folder, 1)), "Discharging", energy_now="5000000")
    for part in ("bin", "lib"):
        (folder / part).mkdir()
    (folder / "bin/vcgencmd").write_text(
        f"#!/bin/sh -e\ntest -c {DEVICES[0]}\nexec 3<>{DEVICES[0]}\necho '{VCGENCMD_OUTPUT}'\n"
    )
    (folder / "bin/vcgencmd").chmod(0o755)
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-xc", "-", "-o", folder / "lib/libnvidia-ml.so.1"],
        input=NVML_SOURCE,
        text=True,
        check=True,
    )
    return folder
