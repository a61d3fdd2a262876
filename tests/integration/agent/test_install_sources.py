"""`fog-agent install` gives the service what its cameras and site brokers need, and no more."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from fog_agent.commands import install
from fog_agent.shared.config import AgentConfig, load_config
from fog_common.errors import ConfigError
from fog_common.system import systemd_units
from support.boards import write_tree
from support.broker import require_program

DROP_INS = "etc/systemd/system/fog-agent.service.d"
SITE = """\
node: pi-1
broker: {tls_ca: ca.crt}
sources:
  belt: {rtsp: "rtsp://127.0.0.1/main", password_file: cam-password}
  door: {device: /dev/v4l/by-id/usb-cam-video-index0}
  drop: {folder: /home/ada/100% photos}
  clip: {video: /srv/clip.mp4}
brokers:
  plant: {host: 127.0.0.1, password_file: plant-password, tls_ca: ca.crt}
"""
SECRETS = {"cam-password": "hush-1", "plant-password": "hush-2", "ca.crt": "BEGIN CERTIFICATE"}


@pytest.fixture(autouse=True)
def visible_environment(monkeypatch):
    monkeypatch.setattr(systemd_units, "HIDDEN_FOLDERS", ("/home/ada",))


def run_install(folder: Path, text: str, print_only: bool = False) -> Path:
    """Install a configuration with this text, and return the root of the file system."""
    write_tree(folder, **{"agent.yaml": text}, **SECRETS)
    install.install(folder / "agent.yaml", folder / "root", print_only=print_only)
    return folder / "root"


def settings(root: Path, name: str) -> list[str]:
    return (root / DROP_INS / f"{name}.conf").read_text().splitlines()[2:]


def test_passwords_become_credentials_whose_loss_does_not_stop_the_service(tmp_path):
    root = run_install(tmp_path, SITE)
    assert settings(root, "credentials") == [
        "LoadCredential=ca.crt:/etc/foglearn/ca.crt",
        "LoadCredential=cam-password:/etc/foglearn/cam-password",
        "LoadCredential=plant-password:/etc/foglearn/plant-password",
        r"SetCredential=cam-password:\n",
        r"SetCredential=plant-password:\n",
    ]
    copy = Path(load_config(root / "etc/foglearn/agent.yaml").sources["belt"].password_file)
    assert copy.read_text() == SECRETS["cam-password"] + "\n"
    assert copy.stat().st_mode & 0o077 == 0


def test_a_hidden_folder_is_mounted_read_only_and_may_be_missing(tmp_path):
    lines = settings(run_install(tmp_path, SITE), "paths")
    assert lines == ["ProtectHome=tmpfs", 'BindReadOnlyPaths="-/home/ada/100%% photos"']


def test_a_link_into_a_hidden_folder_gets_its_target_mounted(tmp_path):
    (tmp_path / "photos").symlink_to("/home/ada/photos")
    root = run_install(tmp_path, f"node: pi-1\nsources: {{drop: {{folder: {tmp_path}/photos}}}}")
    assert 'BindReadOnlyPaths="-/home/ada/photos"' in settings(root, "paths")


def test_cameras_are_open_only_while_a_source_names_a_device(tmp_path):
    root = run_install(tmp_path, SITE)
    assert [line for line in settings(root, "camera") if "Device" in line or "Groups" in line] == [
        "PrivateDevices=no",
        "DevicePolicy=closed",
        "DeviceAllow=char-video4linux rw",
        "SupplementaryGroups=video",
    ]
    run_install(tmp_path, SITE.replace("  door:", "  # door:"))
    assert not (root / DROP_INS / "camera.conf").exists()


def test_the_list_of_cameras_is_read_before_a_jetson_lifts_it(tmp_path):
    write_tree(tmp_path, **{"root/etc/nv_tegra_release": ""})
    names = sorted(path.stem for path in (run_install(tmp_path, SITE) / DROP_INS).iterdir())
    assert names.index("camera") < names.index("nvidia_jetson")


def test_systemd_accepts_what_is_installed(tmp_path):
    program = require_program("systemd", shutil.which("systemd-analyze"))
    unit = run_install(tmp_path, SITE) / DROP_INS.removesuffix(".d")
    verify = subprocess.run([program, "verify", "--man=no", unit], capture_output=True, text=True, check=False)
    assert (verify.returncode, verify.stderr) == (0, "")


def test_a_file_that_join_has_yet_to_fill_can_be_planned(tmp_path):
    path = write_tree(tmp_path, **{"agent.yaml": "# nothing yet"}) / "agent.yaml"
    assert Path("etc/foglearn/agent.yaml") in install.plan_files(AgentConfig(node="pi-1"), path, tmp_path)


def test_the_printed_plan_has_no_password(tmp_path, capsys):
    run_install(tmp_path, SITE.replace("rtsp://", "rtsp://u:hush-3@"), print_only=True)
    printed = capsys.readouterr().out
    assert "cam-password" in printed
    assert "hush" not in printed


@pytest.mark.parametrize(
    ("source", "complaint"),
    [
        ("{folder: photos}", r"agent\.yaml:2: sources\.belt\.folder: for a service write the whole path, /.*/photos"),
        ("{video: ~/a.mp4}", r"sources\.belt\.video: for a service write the whole path, /home/ada/a\.mp4"),
        ("{rtsp: 'rtsp://127.0.0.1', password_file: /srv/x}", r"sources\.belt\.password_file: .* write the bare name"),
        ("{rtsp: 'rtsp://127.0.0.1', password_file: gone}", "gone: cannot read"),
    ],
)
def test_what_the_service_would_not_find_is_refused(tmp_path, monkeypatch, source, complaint):
    monkeypatch.setenv("HOME", "/home/ada")
    with pytest.raises(ConfigError, match=complaint):
        run_install(tmp_path, f"node: pi-1\nsources: {{belt: {source}}}")
    assert not (tmp_path / "root").exists()
