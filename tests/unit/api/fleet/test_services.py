"""`fogctl broker init --install` without systemd: refusals, and the caller's files. `make test-packages` starts the
services.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from fogctl.app import run
from foglearn.fleet.broker_folder import Member, write_fleet_folder
from foglearn.fleet.services import install_operator_files
from foglearn.settings import load_settings


def operator_file(folder: Path) -> Path:
    write_fleet_folder(
        folder, "127.0.0.1", "main", [Member("coordinator", "coordinator"), Member("ada", "operator", role="admin")]
    )
    return folder / "fogctl-ada.yaml"


def test_install_with_out_or_neither_option_is_refused_before_a_file_is_written(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["broker", "init", "--listen", "127.0.0.1", "--install", "--out", str(tmp_path / "lan")]) == 2
    assert "leave it out" in capsys.readouterr().err and not (tmp_path / "lan").exists()
    assert run(["broker", "init", "--listen", "127.0.0.1"]) == 2 and "--out DIR" in capsys.readouterr().err


def test_installed_operator_files_are_not_replaced_by_those_of_another_fleet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SUDO_UID", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    assert "is set up" in install_operator_files(operator_file(tmp_path / "ours"))
    identity = load_settings().identity
    assert (
        identity is not None
        and Path(identity.key).parent == tmp_path / "home/foglearn"
        and not Path(identity.key).stat().st_mode & 0o077
    )
    assert "was kept" in install_operator_files(operator_file(tmp_path / "other"))
    assert Path(identity.ca).read_text() == (tmp_path / "ours/ca.crt").read_text()
