"""A real agent on a board whose sensors fail: /sys is a folder, and drivers and NVIDIA's library are stand-ins in C."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from fog_common.energy.model import EnergyConfig
from fog_common.energy.nvml import RETRY_EVERY, Nvml
from fog_common.energy.reader import NoReading
from fog_common.wire.control.messages import Announce, Heartbeat
from support.agents import AgentProcess, desired_job, wait_for_exit
from support.boards import battery_tree, jetson_tree, write_tree
from support.broker import require_program
from support.sensing import NVML_SOURCE

pytestmark = pytest.mark.slow

DRIVERS = r"""
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
ssize_t read(int file, void *into, size_t size) {
    char link[40], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) > 0) {
        if (strstr(path, "/powered-off")) { errno = EAGAIN; return -1; }
        while (strstr(path, "/never-answers")) pause();
    }
    return syscall(SYS_read, file, into, size);
}
"""
"""Preloaded: a file that links to one of these two names is read as such a driver's."""
CURRENT = "sys/bus/i2c/devices/1-0040/hwmon/hwmon3/curr1_input"


def compiled(source: str, path: Path) -> str:
    require_program("gcc", shutil.which("cc"))
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", path], input=source, text=True, check=True)
    return str(path)


def on_board(root: Path) -> list[str]:
    """The command fog-agent, with the folders of root/sys in place of this machine's."""
    unshare = ["unshare", "--mount", *([] if os.geteuid() == 0 else ["--map-root-user"])]
    if subprocess.run([*unshare, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user may not make a mount namespace")
    script = 'for part in class bus firmware; do mount --bind "$0/sys/$part" /sys/$part; done; exec "$@"'
    return [*unshare, "sh", "-ec", script, str(root), sys.executable, "-m", "fog_agent.app"]


def relink(path: Path, target: Path) -> None:
    path.with_name("new").symlink_to(target)
    path.with_name("new").replace(path)


def test_an_agent_on_an_orin_runs_and_exits_despite_failing_sensors(tmp_path, address, coordinator):
    zones = {
        f"sys/class/thermal/thermal_zone{zone}/{name}": value
        for zone in range(5)
        for name, value in (("type", "cpu-thermal"), ("temp", "50000"))
    }
    files = {"sys/firmware/devicetree/base/compatible": "nvidia,tegra234", "powered-off": "1", "never-answers": "1"}
    root = battery_tree(
        jetson_tree(write_tree(tmp_path / "orin", **zones, **files, huge="9" * 400)), "Discharging", capacity="80"
    )
    os.mkfifo(root / "fifo")
    for zone, target in enumerate(("powered-off", "fifo", "huge")):
        relink(root / f"sys/class/thermal/thermal_zone{zone}/temp", root / target)
    relink(root / "sys/class/power_supply/BAT0/capacity", root / "never-answers")
    program, drivers = on_board(root), compiled(DRIVERS, tmp_path / "drivers.so")

    with AgentProcess(tmp_path / "a", address, energy={"reader": "auto"}).start(program, LD_PRELOAD=drivers) as agent:
        beat = coordinator.receive(
            Heartbeat, lambda beat: "measured" in beat.energy_j and "temperature_celsius" in beat.gauges
        )
        assert beat.gauges["temperature_celsius"] == 50.0 and "battery_ratio" not in beat.gauges

        relink(root / CURRENT, root / "never-answers")
        relink(root / "sys/class/thermal/thermal_zone4/temp", root / "never-answers")
        profile = coordinator.receive(Announce, lambda announce: len(announce.profile.warnings) == 3).profile
        fallback = (
            "modelled, because the sensor ina3221 cannot be read (no answer within 5 s); see `fogctl docs energy`"
        )
        assert profile.energy_source == "modelled" and f"energy is {fallback}" in profile.warnings
        coordinator.send_desired("pi-1", desired_job("digits"))
        pid = int(coordinator.wait_for_worker("digits", lambda state: state.phase == "ready").gauges["pid"])
        assert coordinator.receive(Heartbeat).energy_j["modelled"] > 0

        command = [*program, "check", "--json", "--config", str(agent.config)]
        checked = subprocess.run(
            command, capture_output=True, check=True, timeout=120, env=os.environ | {"LD_PRELOAD": drivers}
        )
        found = json.loads(checked.stdout)["data"]
        assert found["energy"] == fallback and set(found["sensors"].split("; ")) == set(profile.warnings) - {
            f"energy is {fallback}"
        }

        coordinator.send_desired("pi-1")
        assert wait_for_exit(pid)
        agent.terminate()
        assert agent.wait() == 0
    assert f"WARNING agent pi-1: energy is {fallback}" in agent.log.read_text()


def test_a_pi_5_that_cannot_open_its_pmic_warns_and_models_its_energy(tmp_path, address, coordinator):
    files = {
        "sys/firmware/devicetree/base/compatible": "raspberrypi,5-model-b\0brcm,bcm2712",
        "sys/class/none": "",
        "sys/bus/none": "",
    }
    root = write_tree(
        tmp_path / "pi", **files, vcgencmd='#!/bin/sh\necho "Can\'t open device file: /dev/vcio_gencmd"; exit 255'
    )
    (root / "vcgencmd").chmod(0o755)
    with AgentProcess(tmp_path / "a", address, energy={"reader": "auto"}).start(
        on_board(root), PATH=f"{root}:{os.environ['PATH']}"
    ):
        profile = coordinator.receive(
            Announce, lambda announce: any("vcio_gencmd" in text for text in announce.profile.warnings)
        ).profile
    assert profile.energy_source == "modelled" and profile.warnings[0].startswith(
        "energy is modelled, because the sensor pmic cannot be read"
    )


def nvml(folder: Path, energy: str) -> Nvml | None:
    """energy: C, at the start of the function that reads the counter. The library knows no power."""
    source = NVML_SOURCE.replace('open("/dev/nvidiactl", O_RDWR) < 0', "0").replace(
        "*millijoules = 7;", f"{energy} *millijoules = 7;"
    )
    source = (
        "#include <signal.h>\n#include <unistd.h>\n"
        f"{source}int nvmlDeviceGetPowerUsage(void *card, unsigned *milliwatts) {{ return 3; }}"
    )
    return Nvml.detect(EnergyConfig(reader="nvml"), Path("/"), compiled(source, folder / "nvml.so"))


def test_a_gpu_without_energy_or_power_readings_is_not_detected(tmp_path):
    assert nvml(tmp_path, "return 3;") is None  # NVML_ERROR_NOT_SUPPORTED, as on an Orin


@pytest.mark.parametrize(
    ("fault", "symptom"), [("raise(SIGSEGV);", "crashes"), ("{ if (alarm(0)) alarm(1); for (;;) pause(); }", "hangs")]
)
def test_a_crash_or_hang_of_nvidias_library_ends_only_its_child_process(tmp_path, fault, symptom):
    """The hanging library brings the child's alarm forward."""
    broken = tmp_path / "broken"
    energy = f'write(1, "noise\\n", 6); if (!access("{broken}", F_OK)) {fault}'
    cards = nvml(tmp_path, energy)
    assert cards.read_joules(0.0) == 0.0 and cards.period_s == 30.0
    broken.touch()
    assert cards.read_joules(1.0) is None and cards.failure_reason == f"NVIDIA's library {symptom}"
    with pytest.raises(NoReading, match=symptom):
        nvml(tmp_path, energy)
    broken.unlink()
    assert [cards.read_joules(2.0) for _ in range(RETRY_EVERY + 1)][-1] == 0.0
