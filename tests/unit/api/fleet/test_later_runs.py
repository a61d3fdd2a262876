"""`fogctl broker init` in the folder of an earlier run undoes nothing that an admin has decided since."""

from __future__ import annotations

from pathlib import Path

import pytest

from fog_coordinator.shell.config import load_config
from support.cli import run

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _not_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)


def init(capsys: Capture, folder: Path, *more: str) -> tuple[int, str, str]:
    return run(capsys, "broker", "init", "--listen", "127.0.0.1", "--out", str(folder), *more)


def remove(folder: Path, name: str) -> None:
    file = folder / "coordinator.yaml"
    file.write_text(
        "".join(line for line in file.read_text().splitlines(keepends=True) if not line.startswith(f"  {name}:"))
    )


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("more", [(), ("--operator", "cy:read")])
def test_a_removed_operator_stays_removed_until_it_is_named(more: tuple[str, ...], tmp_path: Path, capsys: Capture):
    init(capsys, tmp_path, "--operator", "ada:admin", "--operator", "ben:read")
    remove(tmp_path, "ben")
    code, out, _ = init(capsys, tmp_path, *more)
    assert code == 0 and "ben" not in (load_config(tmp_path / "coordinator.yaml").operators or {"ben": ""})
    assert "--operator ben:ROLE" in out and "fogctl-ben.yaml ~" not in out
    rights = (tmp_path / "acl").read_text()
    assert "ctl/ada/" in rights and "ctl/ben/" not in rights and "user ben\ntopic deny" in rights
    init(capsys, tmp_path, "--operator", "ben:submit")
    assert (load_config(tmp_path / "coordinator.yaml").operators or {})["ben"] == "submit"
    assert "ctl/ben/" in (rights := (tmp_path / "acl").read_text()) and rights.count("user ben\n") == 1


def test_the_last_operator_does_not_come_back_as_the_default_one(tmp_path: Path, capsys: Capture):
    init(capsys, tmp_path)
    remove(tmp_path, "operator")
    before = files(tmp_path)
    code, _, error = init(capsys, tmp_path)
    assert code == 2 and "--operator NAME" in error and files(tmp_path) == before


def test_a_removed_cloud_node_gets_no_record_again(tmp_path: Path, capsys: Capture):
    init(capsys, tmp_path, "--node", "pi-1")
    remove(tmp_path, "cloud-1")
    assert init(capsys, tmp_path)[0] == 0 and list(load_config(tmp_path / "coordinator.yaml").nodes or ()) == ["pi-1"]


def test_an_operator_that_cannot_be_added_to_the_config_still_gets_broker_access(tmp_path: Path, capsys: Capture):
    init(capsys, tmp_path, "--operator", "ada:admin")
    file = tmp_path / "coordinator.yaml"
    file.write_text(file.read_text().replace("operators:\n  ada: admin", "operators: {ada: admin}"))
    assert (
        "ben: read" in init(capsys, tmp_path, "--operator", "ben:read")[1]
        and "ctl/ben/" in (tmp_path / "acl").read_text()
    )


def roles(folder: Path) -> object:
    return load_config(folder / "coordinator.yaml").operators


def test_nobody_becomes_an_admin_without_being_called_one(tmp_path: Path, capsys: Capture):
    code, _, error = init(capsys, tmp_path, "--operator", "ada")
    assert code == 2 and "--operator ada:admin" in error and not files(tmp_path)
    init(capsys, tmp_path, "--operator", "ben", "--operator", "ada:admin")
    code, out, _ = init(capsys, tmp_path, "--operator", "ada", "--operator", "cy")
    assert roles(tmp_path) == {"ada": "admin", "ben": "read", "cy": "read"}
    assert "ada, who may do everything" in out and "cy, who may see everything" in out


def test_a_role_that_would_not_take_effect_is_refused(tmp_path: Path, capsys: Capture):
    init(capsys, tmp_path)
    code, _, error = init(capsys, tmp_path, "--operator", "operator:read")
    assert code == 2 and "has the role admin" in error


def test_a_reader_is_no_admin_in_a_fleet_that_had_no_list_of_operators(tmp_path: Path, capsys: Capture):
    init(capsys, tmp_path)
    file = tmp_path / "coordinator.yaml"
    file.write_text(file.read_text().replace("operators:\n  operator: admin\n", ""))
    assert roles(tmp_path) is None and init(capsys, tmp_path, "--operator", "ben")[0] == 0
    assert roles(tmp_path) == {"operator": "admin", "ben": "read"}


def test_the_fleet_keeps_its_name(tmp_path: Path, capsys: Capture):
    init(capsys, tmp_path, "--fleet", "007")
    assert init(capsys, tmp_path, "--device", "cam-1")[0] == 0
    assert "/007/" in (rights := (tmp_path / "acl").read_text()) and "/main/" not in rights
    assert 'fleet: "007"' in (tmp_path / "device-cam-1.yaml").read_text()
    before = files(tmp_path)
    code, _, error = init(capsys, tmp_path, "--fleet", "main")
    assert code == 2 and "belongs to the fleet 007" in error and files(tmp_path) == before


def test_a_lost_file_of_the_coordinator_is_written_again_with_the_fleet_and_its_members(
    tmp_path: Path, capsys: Capture
):
    init(capsys, tmp_path, "--fleet", "plant", "--operator", "ada:admin")
    (tmp_path / "coordinator.yaml").unlink()
    assert init(capsys, tmp_path)[0] == 0
    config = load_config(tmp_path / "coordinator.yaml")
    assert (config.operators, list(config.nodes or ()), config.fleet) == ({"ada": "admin"}, ["cloud-1"], "plant")
