"""`fogctl ca` on the files of `fogctl broker init` and real mosquitto brokers, with a stand-in for the coordinator."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.bus.base import Connected
from fog_common.config.editing import replace_keys
from fog_common.identity.authority import CertificateAuthority
from fog_common.identity.config import IdentityConfig
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import read_certificate
from fog_common.system.ports import free_port
from fog_common.system.systemd_units import SystemdUnit
from fog_common.wire.api.access_control import RevocationList
from fog_common.wire.api.authority import CaMember, CaStatus
from fog_common.wire.api.requests import ReadCaStatus
from fog_coordinator.shell import app as coordinator_app
from fog_coordinator.shell.journal import Journal
from fogctl import app
from fogctl.commands.ca import status_lines
from fogctl.session import Session
from foglearn.fleet import ca_change, ca_folder, services, site_folder
from foglearn.fleet.broker import Broker, find_mosquitto
from foglearn.fleet.ca_change import probe_broker
from foglearn.fleet.identities import is_issued_by
from foglearn.settings import load_settings
from support.broker import first_event, require_program

AWAY = CaMember(name="pi-1", kind="node", reason="is away", since=0.0)


class Server:
    """The folder, and the services that have read it at their last start. Nobody has moved `eve` or `pi-lost`."""

    def __init__(self, root: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.folder = root / "lan"
        self.capsys = capsys
        self.port = free_port()
        self.site_port = 0
        self.brokers: dict[str, Broker] = {}
        self.waiting: tuple[CaMember, ...] = ()
        self.is_installed = False
        self.restarts: list[str] = []
        monkeypatch.delenv("SUDO_UID", raising=False)
        monkeypatch.setenv("XDG_CONFIG_HOME", str(root / "home"))
        monkeypatch.setattr("fogctl.commands.broker._check_mosquitto_can_enter", lambda folder: None)
        monkeypatch.setattr(Session, "client", lambda session: nullcontext(SimpleNamespace(ask=self.answer)))
        monkeypatch.setattr(ca_change, "START_TIMEOUT_S", 0.0)  # here a service is ready when its start returns
        monkeypatch.setattr(services, "is_installed", lambda unit, folder: self.is_installed)
        monkeypatch.setattr(SystemdUnit, "start", lambda unit: self.restart(unit.name))
        self.init(
            "--operator",
            "ada:admin",
            "--operator",
            "ben:admin",
            "--operator",
            "eve:admin",
            "--node",
            "pi-1",
            "--node",
            "pi-lost",
        )
        self.old = self.authority()
        self.restart("fog-broker", "fog-coordinator")
        self.restarts.clear()

    def init(self, *options: str) -> None:
        if not self.folder.exists():
            options += ("--password-port", str(free_port()))
        self.run("broker", "init", "--listen", f"127.0.0.1:{self.port}", "--out", str(self.folder), *options)

    def add_site(self) -> None:
        self.site_port = free_port()
        self.init("--site", f"hall:127.0.0.1:{self.site_port}")
        self.restart("site")

    def run(self, *arguments: str, code: int = 0) -> Any:
        actual_code = app.run([*arguments, "--json"])
        output = json.loads(self.capsys.readouterr().out)
        assert actual_code == code, output
        return output["error"]["message"] if code else output["data"]

    def ca(self, *arguments: str, code: int = 0) -> Any:
        return self.run("ca", *arguments, "--dir", str(self.folder), code=code)

    def authority(self) -> CertificateAuthority:
        return CertificateAuthority.read(str(self.folder / "ca.crt"), str(self.folder / "ca.key"))

    def answer(self, request: object) -> object:
        if not isinstance(request, ReadCaStatus):
            return RevocationList(pem=self.loaded.revocation_list([7]), nodes=(), unknown=())
        old_ca = self.loaded.previous.id if self.loaded.previous else ""
        return CaStatus(
            now=0.0,
            ca=self.loaded.id,
            old_ca=old_ca,
            moved_nodes=("cloud-1", "pi-1"),
            moved_operators=("ada", "ben"),
            waiting=self.waiting,
        )

    def restart(self, *names: str) -> None:
        for name in names:
            self.restarts.append(name)
            if name == "fog-coordinator":
                self.loaded = self.authority()
                Keyring.read(IdentityConfig(*map(self.path, ("ca.crt", "coordinator.crt", "coordinator.key"))))
                continue
            if name in self.brokers:
                self.brokers[name].kill()
                self.brokers[name].stop()
            config, port = (self.folder / "mosquitto.conf").read_text(), self.port
            if name == "site":
                copy = shutil.copytree(self.folder / "site-hall", self.root / "site", dirs_exist_ok=True)
                config = (copy / "mosquitto.conf").read_text().replace(site_folder.SITE_FOLDER, str(copy))
                config = config.replace(f"listener {self.site_port + 1} ", f"listener {free_port()} ")
                port = self.site_port
            self.brokers[name] = Broker.start("mosquitto", port, config, self.root / "log", listener=False, tls=True)

    def path(self, name: str) -> str:
        return str(self.folder / name)

    def is_old(self, name: str) -> bool:
        return is_issued_by(self.folder / name, self.old)

    def accepts(self, authority: CertificateAuthority, port: int = 0) -> bool:
        result = probe_broker("127.0.0.1", port or self.port, authority)
        assert result is not None
        return result.accepts

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.folder.rglob("*") if path.is_file()}


@pytest.fixture
def server(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    require_program("mosquitto", find_mosquitto())
    server = Server(tmp_path, capsys, monkeypatch)
    yield server
    for broker in server.brokers.values():
        broker.stop()


def test_installed_services_change_over_with_one_run_of_each_command(server: Server) -> None:
    server.is_installed = True
    services.install_operator_files(server.folder / "fogctl-ben.yaml")
    keys = {path: text for path, text in server.files().items() if path.suffix == ".key" and path.stem != "ca"}
    old_key = (server.folder / "ca.key").read_bytes()
    both_services = ["fog-broker", "fog-coordinator"]

    assert server.ca("replace") == {"done": True, "steps": [], "restarted": both_services, "locked_out": []}
    new = server.authority()
    assert server.accepts(new) and server.accepts(server.old)
    assert server.is_old("broker.crt") and server.is_old("coordinator.crt")
    assert not is_issued_by(server.root / "home/foglearn/operator-ben.crt", server.old)
    files = server.files()
    assert server.ca("replace")["restarted"] == []
    assert server.files() == files

    assert server.ca("finish")["restarted"] == both_services
    assert server.accepts(new) and not server.accepts(server.old)
    assert isinstance(first_event(load_settings().broker), Connected)
    assert keys.items() <= server.files().items()
    assert not any(old_key in text for text in server.files().values())
    still_old = {path.name for path in server.folder.glob("*.crt") if server.is_old(path.name)}
    assert still_old == {"operator-eve.crt", "node-pi-lost.crt"}
    assert server.ca("finish") == {"done": True, "steps": [], "restarted": [], "locked_out": []}
    assert "is set up" in services.install_operator_files(server.folder / "fogctl-ben.yaml")


@pytest.mark.parametrize(("has_site", "crashes"), [(False, True), (True, False), (True, True)])
def test_a_kill_after_any_write_leaves_a_fleet_that_starts_and_can_finish(
    server: Server, monkeypatch: pytest.MonkeyPatch, has_site: bool, crashes: bool
) -> None:
    def interrupt(folder: Path) -> None:
        raise KeyboardInterrupt

    server.is_installed = True
    if has_site:
        server.add_site()
    monkeypatch.setattr(ca_folder, "sync_folder", interrupt)  # it follows each write
    kills = 0
    for verb in ("replace", "finish"):
        for _ in range(40):
            code = app.run(["ca", verb, "--dir", str(server.folder), "--json"])
            output = json.loads(server.capsys.readouterr().out)
            assert code in (0, 130), output
            kills += code == 130
            if code == 0 and output["data"]["done"]:
                break
            if code == 0:
                server.restart("site")
            elif crashes:
                server.restart("fog-coordinator", "fog-broker")
                for name in ("coordinator", "operator-ada"):
                    access = load_settings(server.path("fogctl-ada.yaml")).broker
                    access = replace(access, tls_cert=server.path(f"{name}.crt"), tls_key=server.path(f"{name}.key"))
                    assert isinstance(first_event(access), Connected)
        else:
            pytest.fail(f"{verb} does not end")
    assert kills == (22 if has_site else 14)
    assert server.loaded.previous is None
    for port in {server.port, server.site_port}:
        assert server.accepts(server.loaded, port) and not server.accepts(server.old, port)


def test_without_services_each_step_waits_for_its_restart(server: Server) -> None:
    restart_broker = "# restart mosquitto (kill -HUP would leave old connections open)"
    assert server.ca("replace")["steps"] == [restart_broker]
    assert "run `fogctl ca replace` again" in server.ca("finish", code=4)
    assert server.ca("replace", "--force")["steps"] == [restart_broker]
    server.restart("fog-broker")
    assert server.ca("replace")["steps"] == ["# restart the coordinator"]
    assert server.is_old("operator-ada.crt")
    server.restart("fog-coordinator")
    assert server.ca("replace")["done"]

    assert server.ca("finish")["steps"] == [restart_broker, "# restart the coordinator"]
    assert "fogctl ca finish" in server.ca("replace", code=4)
    server.restart("fog-coordinator")
    assert restart_broker in server.ca("finish")["steps"]
    server.restart("fog-broker")
    assert server.ca("finish")["done"]


def test_the_installed_broker_is_restarted_even_if_it_has_loaded_the_last_files(server: Server) -> None:
    server.is_installed = True
    server.ca("replace")
    server.is_installed = False
    server.ca("finish")
    server.restart("fog-broker", "fog-coordinator")  # to the check, SIGHUP looks the same
    server.is_installed = True
    assert server.ca("finish")["restarted"] == ["fog-broker"]


def test_finish_refuses_while_a_node_has_not_moved_unless_it_is_forced(server: Server) -> None:
    server.is_installed = True
    server.ca("replace")
    server.waiting = (AWAY,)
    files = server.files()
    assert "still with the old CA: pi-1;" in server.ca("finish", code=4)
    assert server.files() == files
    assert server.ca("finish", "--force")["locked_out"] == ["pi-1"]


def test_a_site_that_does_not_answer_is_skipped_only_by_force_after_its_steps_were_shown(server: Server) -> None:
    server.is_installed = True
    server.add_site()
    server.brokers["site"].stop()
    assert "does not answer" in server.ca("replace", "--force")["steps"][-1]
    assert not server.ca("replace")["done"]
    assert server.authority().id == server.old.id
    assert server.ca("replace", "--force")["done"]


def test_a_hosted_broker_with_passwords_needs_no_step(server: Server) -> None:
    file = server.folder / "coordinator.yaml"
    broker = {"host": "127.0.0.1", "port": server.port, "tls": True, "username": "coordinator", "password": "word"}
    file.write_text(replace_keys(file.read_text(), {"broker": broker}))
    server.is_installed = True
    assert server.ca("replace")["done"] and server.ca("finish")["done"]
    assert server.restarts == ["fog-coordinator"] * 2


def test_broker_init_in_the_middle_keeps_the_old_nodes_able_to_connect(server: Server) -> None:
    server.is_installed = True
    server.ca("replace")
    server.init("--node", "pi-2", "--operator", "kim:admin", "--address", "server.example")
    assert server.is_old("broker.crt") and server.is_old("node-pi-2.crt")
    assert not server.is_old("operator-kim.crt")
    server.ca("finish")
    assert b"server.example" in read_certificate(server.path("broker.crt"), "").tbs_certificate_bytes
    server.init()
    assert not server.is_old("broker.crt")


def test_revocations_outlive_the_change_and_the_list_always_covers_each_ca(server: Server) -> None:
    crl = server.folder / "revoked.crl"
    server.ca("replace")
    server.run("broker", "crl", str(crl))  # the coordinator knows only the old CA so far
    server.restart("fog-broker")
    assert server.accepts(server.authority()) and server.accepts(server.old)
    server.is_installed = True
    server.ca("replace")
    server.ca("finish")
    assert ca_folder.revoked_serials(crl.read_text()) == [7]
    assert crl.read_text().count("BEGIN") == 1


def test_a_second_change_follows_the_first(server: Server) -> None:
    server.is_installed = True
    authorities = [server.old]
    for _ in range(2):
        assert server.ca("replace")["done"] and server.ca("finish")["done"]
        authorities.append(server.authority())
    assert [server.accepts(authority) for authority in authorities] == [False, False, True]


def test_a_backup_from_the_middle_of_the_change_can_finish_it(server: Server) -> None:
    server.is_installed = True
    server.ca("replace")
    state, archive = server.root / "state", str(server.root / "fleet.tgz")
    state.mkdir()
    Journal.in_folder(state).close()
    config = server.path("coordinator.yaml")
    assert coordinator_app._run(["backup", archive, "--config", config, "--state-dir", str(state)]) == 0
    shutil.rmtree(server.folder)
    shutil.rmtree(state)
    assert coordinator_app._run(["restore", archive, "--config-dir", server.path(""), "--state-dir", str(state)]) == 0
    server.capsys.readouterr()
    assert server.ca("finish")["done"]


def test_files_keep_their_modes_whatever_the_umask(server: Server) -> None:
    server.is_installed = True
    umask = os.umask(0o077)
    try:
        server.ca("replace")
    finally:
        os.umask(umask)
    names = ("ca.crt", "revoked.crl", "ca.key", "ca-change.key")
    assert [(server.folder / name).stat().st_mode & 0o777 for name in names] == [0o644, 0o644, 0o600, 0o600]


def test_bad_input_is_named_before_anything_is_written(server: Server) -> None:
    assert "--dir" in server.run("ca", "replace", "--dir", str(server.root), code=2)
    assert "--dir" in server.run("ca", "finish", "--dir", str(server.root / "nowhere"), code=2)
    with ca_change.locked(server.folder):
        assert "is at work" in server.ca("replace", code=4)
    (server.folder / "revoked.crl").write_text("")
    files = server.files()
    assert "revoked.crl is damaged" in server.ca("replace", code=2)
    assert server.files() == files


def test_status_names_who_is_missing_and_why() -> None:
    device = CaMember(name="cam-1", kind="device", reason="needs the new ca.crt")
    status = CaStatus(now=7200.0, ca="b", old_ca="a", moved_nodes=("pi-2",), waiting=(AWAY,), by_hand=(device,))
    assert status_lines(status) == [
        "CA b is replacing a",
        "moved: 1 of 2 nodes, 0 of 0 operators",
        "not moved:",
        "  node pi-1 is away (last heard 2 h 0 min ago)",
        "by hand, before the finish:",
        "  device cam-1 needs the new ca.crt",
    ]
