"""Training and the energy sensors under the filters that the unit files name. `make test-packages` does the same under
systemd itself.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import Fleet
from fog_common.energy.sensors import SENSORS
from fog_testkit.fleets.tls import TlsFleet
from foglearn.fleet.broker import find_mosquitto
from support import filters
from support.broker import require_program
from support.paths import ROOT
from support.sensing import PROBE_SCRIPT, write_fake_sensors

AGENT, COORDINATOR = ROOT / "systemd/fog-agent.service", ROOT / "systemd/fog-coordinator.service"


@pytest.fixture(autouse=True)
def namespaces() -> None:
    require_program("systemd", shutil.which("systemd-analyze"))
    unshare = filters.command_prefix()[: filters.command_prefix().index(sys.executable)]
    if subprocess.run([*unshare, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user may not make a mount namespace")


class FilteredFleet(TlsFleet, Fleet):
    def spawn(self, name: str, command: list[str], **options: Any) -> None:
        super().spawn(
            name, [*filters.command_prefix(COORDINATOR if name == "coordinator" else AGENT), *command], **options
        )


def python(script: str, *units: Path, folder: Path = Path("/")) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PATH": f"{folder}/bin:{os.environ['PATH']}", "LD_LIBRARY_PATH": f"{folder}/lib"}
    command = [*filters.command_prefix(*units), sys.executable, "-c", script, str(folder)]
    return subprocess.run(command, capture_output=True, text=True, check=False, env=environment)


def test_torch_trains_a_sealed_round_over_tls(tmp_path: Path) -> None:
    require_program("mosquitto", find_mosquitto())
    with FilteredFleet(tmp_path, 1) as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, 2, timeout_s=180.0)
        status = fleet.finished(client, fleet.submit(client, data={"name": "digits"}, train={"rounds": 1}))
        assert [record["updates"] for record in status["history"]] == [1]
        assert all(
            "Seccomp:\t2" in Path(f"/proc/{process.pid}/status").read_text() for process in fleet.processes.values()
        )


def test_each_sensor_is_read_and_those_with_a_device_need_their_drop_in(tmp_path: Path) -> None:
    require_program("gcc", shutil.which("cc"))
    folder, drop_ins = write_fake_sensors(tmp_path), [ROOT / f"systemd/boards/{name}.conf" for name in ("pi", "nvidia")]
    assert python(PROBE_SCRIPT, AGENT, *drop_ins, folder=folder).stdout.split()[1:] == list(SENSORS)
    assert set(SENSORS) - set(python(PROBE_SCRIPT, AGENT, folder=folder).stdout.split()) == {"pmic", "nvml"}


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("import os; os.chroot('/')", "PermissionError"),
        ("import socket; socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)", "not supported"),
    ],
)
def test_the_filters_refuse_forbidden_system_calls_and_address_families(script: str, error: str) -> None:
    assert error in python(script, AGENT).stderr
