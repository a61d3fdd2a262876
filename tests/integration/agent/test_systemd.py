"""systemd accepts the units and rates their exposure low, and `install` plans the right files."""

from __future__ import annotations

import configparser
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from fog_agent.commands import install
from fog_agent.shared.config import AgentConfig, load_config
from fog_common.errors import ConfigError
from fog_common.system import systemd_units
from support.boards import write_tree
from support.paths import ROOT

UNITS = ROOT / "systemd"
EXPOSURE = 20
"""Of 100, systemd's own measure; a bare unit has 96."""

needs_systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None and not os.environ.get("CI"), reason="systemd-analyze is not installed"
)


def unit(folder: Path, name: str, *drop_ins: str) -> Path:
    """A copy whose program exists, as `verify` wants it."""
    path = folder / name
    path.write_text(
        (UNITS / name)
        .read_text()
        .replace("/opt/foglearn/bin/", f"{Path(sys.executable).parent}/")
        .replace("/usr/sbin/mosquitto", "/bin/true")
    )
    for drop_in in drop_ins:
        (folder / f"{name}.d").mkdir(exist_ok=True)
        shutil.copy(UNITS / "boards" / drop_in, folder / f"{name}.d")
    return path


@needs_systemd
@pytest.mark.parametrize(
    ("name", "drop_ins"),
    [
        ("fog-agent.service", ()),
        ("fog-agent.service", ("pi.conf",)),
        ("fog-agent.service", ("nvidia.conf",)),
        ("fog-agent.service", ("nvidia_jetson.conf",)),
        ("fog-agent.service", ("rapl.conf",)),
        ("fog-agent.service", ("camera.conf",)),
        ("fog-agent.service", ("camera.conf", "pi.conf")),
        ("fog-agent.service", ("camera.conf", "nvidia.conf")),
        ("fog-agent.service", ("camera.conf", "nvidia_jetson.conf")),
        ("fog-broker.service", ()),
        ("fog-coordinator.service", ()),
    ],
)
def test_systemd_accepts_the_unit_and_rates_its_exposure_low(tmp_path, name, drop_ins):
    path = unit(tmp_path, name, *drop_ins)
    verify = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", path], capture_output=True, text=True, check=False
    )  # the packages have the pages
    assert verify.returncode == 0 and not verify.stderr, verify.stderr
    command = ["systemd-analyze", "security", "--offline=true", f"--threshold={EXPOSURE}", path]
    security = subprocess.run(command, capture_output=True, text=True, check=False)
    assert security.returncode == 0, security.stdout


@needs_systemd
def test_the_exposure_check_can_fail(tmp_path):
    path = tmp_path / "bare.service"
    path.write_text("[Service]\nExecStart=/bin/true\n")
    command = ["systemd-analyze", "security", "--offline=true", f"--threshold={EXPOSURE}", path]
    assert subprocess.run(command, capture_output=True, check=False).returncode != 0


def test_the_agents_unit_leaves_time_to_drain_and_survives_a_worker_out_of_memory():
    parser = configparser.ConfigParser(strict=False, interpolation=None, delimiters=("=",))
    parser.optionxform = str  # type: ignore[assignment]
    parser.read(UNITS / "fog-agent.service")
    service, config = parser["Service"], AgentConfig(node="a")
    assert float(service["TimeoutStopSec"]) > config.drain_s + config.stop_s
    assert service["KillMode"] == "mixed"  # control-group would end the workers before the drain
    assert service["OOMPolicy"] == "continue"  # stop would end the daemon with a worker
    for harmful in ("MemoryDenyWriteExecute", "ProcSubset"):
        assert harmful not in service


def test_the_agent_waits_for_no_connection_and_no_other_service():
    lines = (UNITS / "fog-agent.service").read_text().splitlines()
    assert [line for line in lines if line.startswith(("After=", "Wants=", "Requires="))] == ["After=network.target"]


# -- install ---------------------------------------------------------------------------------


@pytest.fixture
def environment(tmp_path, monkeypatch) -> Path:
    """An environment that is not hidden from services, as far as `install` can see."""
    monkeypatch.setattr(systemd_units, "HIDDEN_FOLDERS", ("/home/ada",))
    return tmp_path


def planned(folder: Path, text: str, **files: str) -> dict[Path, str]:
    path = folder / "agent.yaml"
    path.write_text(text)
    for name, content in files.items():
        (folder / name).write_text(content)
    return install.plan_files(load_config(path), path, folder)


def test_install_plans_unit_configuration_and_what_the_configuration_needs(environment):
    text = (
        "node: pi-1\ndatasets: {faces: /home/ada/faces, open: /srv/open}\n"
        "weights: {front: /home/ada/front.safetensors}\ndrain_s: 300\nbroker: {username: pi-1, password_file: secret}\n"
    )
    files = {str(path): content for path, content in planned(environment, text, secret="hush\n").items()}
    assert files["etc/foglearn/agent.yaml"] == text and files["etc/foglearn/secret"] == "hush\n"
    folder = "etc/systemd/system/fog-agent.service"
    assert f"ExecStart={Path(sys.executable).parent}/fog-agent run" in files[folder]
    assert "LoadCredential=secret:/etc/foglearn/secret" in files[f"{folder}.d/credentials.conf"]
    bound = 'ProtectHome=tmpfs\nBindReadOnlyPaths="/home/ada/faces"\nBindReadOnlyPaths="/home/ada/front.safetensors"\n'
    assert files[f"{folder}.d/paths.conf"] == f"{systemd_units.GENERATED_HEADER}[Service]\n{bound}", (
        "what a service does not see anyway, and no more"
    )
    assert "TimeoutStopSec=325" in files[f"{folder}.d/stop.conf"]


JETSON = {"ProtectClock=no", "PrivateDevices=no", "DevicePolicy=auto", "SupplementaryGroups=video render"}
UVM = {
    "[Unit]",
    "Wants=modprobe@nvidia_uvm.service",
    "After=modprobe@nvidia_uvm.service",
    "ExecStartPre=-+/usr/bin/nvidia-modprobe -c 0 -u",
}


@pytest.mark.parametrize(
    ("signs", "board", "lines"),
    [
        ({"dev/vcio": ""}, "pi", {"DeviceAllow=/dev/vcio rw", "DeviceAllow=/dev/vcio_gencmd rw"}),
        ({"dev/vcio_gencmd": ""}, "pi", {"DeviceAllow=/dev/vcio_gencmd rw"}),
        ({"dev/nvidiactl": ""}, "nvidia", UVM),
        ({"proc/driver/nvidia/version": ""}, "nvidia", UVM),
        ({"etc/nv_tegra_release": "# R36 (release)", "dev/nvidiactl": ""}, "nvidia_jetson", JETSON),
        (
            {"sys/firmware/devicetree/base/compatible": "nvidia,p3767-0005\0nvidia,tegra234\0"},
            "nvidia_jetson",
            JETSON | UVM,
        ),
    ],
)
def test_a_board_gets_its_drop_in_and_no_other(environment, signs, board, lines):
    drop_ins = {
        path.stem: text
        for path, text in planned(write_tree(environment, **signs), "node: pi-1\n").items()
        if path.suffix == ".conf"
    }
    assert list(drop_ins) == [board] and lines <= set(drop_ins[board].splitlines())


def test_the_jetson_drop_in_overrides_the_nvidia_one_but_not_the_operators(environment):
    """Release 0.1.0 has left an nvidia.conf on Jetsons, whose list of devices closes the GPU. systemd reads drop-ins in
    the order of their names.
    """
    (name,) = [
        path.name
        for path in planned(write_tree(environment, **{"etc/nv_tegra_release": ""}), "node: pi-1\n")
        if path.suffix == ".conf"
    ]
    assert "nvidia.conf" < name < "override.conf"


@pytest.mark.parametrize(
    ("printed", "refused"), [("systemd 245 (245.4-4ubuntu3.24)", True), ("systemd 247 (247.3-7)", False), (None, False)]
)
def test_a_systemd_without_credentials_is_refused(environment, monkeypatch, printed, refused):
    if printed is not None:
        (write_tree(environment, systemctl=f"#!/bin/sh\necho '{printed}'") / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(environment))
    path = write_tree(environment, **{"agent.yaml": "node: pi-1"}) / "agent.yaml"
    if refused:
        with pytest.raises(
            ConfigError, match=r"this machine has systemd 245, and fog-agent\.service needs 247 or newer"
        ):
            install.plan_files(load_config(path), path)
        assert install.plan_files(load_config(path), path, environment), "an image for another machine"
    else:
        assert install.plan_files(load_config(path), path)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("node: pi-1\nstate_dir: /data\n", "state_dir: leave it out"),
        ("node: pi-1\nspawner: /run/x\n", "spawner: a service starts its own workers"),
        ("node: pi-1\nbroker: {password_file: /home/ada/secret}\n", "write the bare name"),
        ("node: pi-1\nbroker: {password_file: missing}\n", "missing: cannot read"),
    ],
)
def test_what_would_not_run_as_a_service_is_refused_before_anything_is_written(environment, text, complaint):
    with pytest.raises(ConfigError, match=complaint):
        planned(environment, text)


def test_an_environment_in_a_home_folder_is_refused_with_a_remedy(environment, monkeypatch):
    monkeypatch.setattr(systemd_units, "HIDDEN_FOLDERS", (str(Path(sys.executable).parent),))
    with pytest.raises(ConfigError, match="/opt/foglearn"):
        planned(environment, "node: pi-1\n")
