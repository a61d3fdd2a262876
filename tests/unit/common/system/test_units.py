"""Agent and coordinator as services of one machine: what is written, and what is refused."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from fog_agent.commands import install as agent
from fog_agent.shared.config import load_config
from fog_common.errors import ConfigError
from fog_common.system import systemd_units
from fog_coordinator.shell.app import main
from foglearn.fleet.identities import Identities

COORDINATOR = "identity: {ca: ca.crt, certificate: coordinator.crt, key: coordinator.key}\nca_key: ca.key\n"
AGENT = "node: a\nidentity: {ca: ca.crt, certificate: node-a.crt, key: node-a.key}\n"


@pytest.fixture(autouse=True)
def visible(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd_units, "HIDDEN_FOLDERS", ("/home/ada",))


def fleet(folder: Path) -> Path:
    identities = Identities(folder, "main")
    identities.issue("coordinator", "coordinator")
    identities.issue("a", "node")
    (folder / "c.yaml").write_text(COORDINATOR)
    (folder / "a.yaml").write_text(AGENT)
    return folder


def coordinator(config: Path, root: Path, *options: str) -> int | str | None:
    with pytest.raises(SystemExit) as end:
        main(["install", "--config", str(config), "--prefix", str(root), *options])
    return end.value.code


def loaded(root: Path, name: str) -> set[str]:
    lines = (root / systemd_units.UNIT_DIR / f"{name}.service.d/credentials.conf").read_text().splitlines()
    return {line.rpartition("/")[2] for line in lines if line.startswith("LoadCredential=")}


def test_each_service_gets_its_own_keys_and_only_root_reads_them(tmp_path: Path) -> None:
    folder, root = fleet(tmp_path / "fleet"), tmp_path / "root"
    assert coordinator(folder / "c.yaml", root) == 0 and agent.install(folder / "a.yaml", root) == 0
    assert loaded(root, "fog-agent") == {"ca.crt", "node-a.crt", "node-a.key"}
    assert loaded(root, "fog-coordinator") == {"ca.crt", "ca.key", "coordinator.crt", "coordinator.key"}
    assert {path.suffix for path in (root / systemd_units.CONFIG_DIR).iterdir() if path.stat().st_mode & 0o077} <= {
        ".crt"
    }
    assert (
        agent.install(root / systemd_units.CONFIG_DIR / "agent.yaml", root) == 0
        and (root / systemd_units.CONFIG_DIR / "agent.yaml").read_text() == AGENT
    )


def test_the_files_of_another_fleet_replace_neither_the_ca_nor_a_neighbours(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ours, other, root = fleet(tmp_path / "ours"), fleet(tmp_path / "other"), tmp_path / "root"
    coordinator(ours / "c.yaml", root)
    assert coordinator(other / "c.yaml", root) == 2 and "the key of another CA" in capsys.readouterr().err
    with pytest.raises(ConfigError, match=r"fog-coordinator.service has another /etc/foglearn/ca.crt"):
        agent.install(other / "a.yaml", root)
    assert all(
        (root / systemd_units.CONFIG_DIR / name).read_text() == (ours / name).read_text()
        for name in ("ca.key", "ca.crt")
    )


def test_print_shows_no_key_and_writes_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert coordinator(fleet(tmp_path) / "c.yaml", tmp_path / "root", "--print") == 0
    shown = capsys.readouterr().out
    assert "LoadCredential=ca.key" in shown and "PRIVATE KEY" not in shown and not (tmp_path / "root").exists()


def test_a_second_install_drops_its_own_drop_ins_only(tmp_path: Path) -> None:
    config, drop_ins = tmp_path / "a.yaml", tmp_path / systemd_units.UNIT_DIR / "fog-agent.service.d"
    config.write_text("node: a\nenergy: {reader: rapl}\n")
    agent.install(config, tmp_path)
    (drop_ins / "override.conf").write_text("[Service]\nNice=5\n")
    assert sorted(os.listdir(drop_ins)) == ["override.conf", "rapl.conf"]
    config.write_text("node: a\n")
    agent.install(config, tmp_path)
    assert os.listdir(drop_ins) == ["override.conf"]


def test_a_drop_in_that_install_has_not_written_is_not_lost(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config, drop_ins = tmp_path / "a.yaml", tmp_path / systemd_units.UNIT_DIR / "fog-agent.service.d"
    config.write_text("node: a\nenergy: {reader: rapl}\n")
    drop_ins.mkdir(parents=True)
    (drop_ins / "rapl.conf").write_text("[Service]\nNice=5\n")
    (drop_ins / "own.conf").write_bytes("# Gerät\n".encode("latin-1"))
    for _ in range(2):
        agent.install(config, tmp_path)
    assert sorted(os.listdir(drop_ins)) == ["own.conf", "rapl.conf", "rapl.conf.old"]
    assert (drop_ins / "rapl.conf.old").read_text() == "[Service]\nNice=5\n" and capsys.readouterr().out.count(
        "rapl.conf.old"
    ) == 1


def test_the_unit_of_a_package_is_not_hidden_by_a_copy(tmp_path: Path) -> None:
    (text,) = agent.UNIT.plan_unit_file(tmp_path).values()
    (tmp_path / systemd_units.PACKAGED_UNIT_DIR).mkdir(parents=True)
    (tmp_path / systemd_units.PACKAGED_UNIT_DIR / agent.UNIT.file_name).write_text(text)
    assert agent.UNIT.plan_unit_file(tmp_path) == {}


@pytest.mark.parametrize(
    ("section", "usable"),
    [
        ("{tls_ca: /etc/ssl/certs/ca-certificates.crt}", True),
        ("{tls_ca: /home/ada/ca.crt}", False),
        ("{tls_ca: keys/ca.crt}", False),
        ("{tls_ca: /etc/a.crt, tls_cert: /etc/b.crt, tls_key: /etc/foglearn/b.key}", False),
    ],
)
def test_only_a_certificate_in_the_services_sight_may_lie_elsewhere(tmp_path: Path, section: str, usable: bool) -> None:
    config = tmp_path / "a.yaml"
    config.write_text(f"node: a\nbroker: {section}\n")
    if usable:
        assert [path.name for path in agent.plan_files(load_config(config), config, tmp_path)] == [
            "fog-agent.service",
            "agent.yaml",
        ]
    else:
        with pytest.raises(ConfigError, match="write the bare name"):
            agent.plan_files(load_config(config), config, tmp_path)
