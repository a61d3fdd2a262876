"""A fleet with passwords in plain text moves to TLS and sealing while a job runs, by the steps of docs/how-to/upgrade.md."""

from __future__ import annotations

import signal
import socket
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from e2e.conftest import PATIENCE_S, Fleet
from fog_agent import app as agent
from fog_common.identity.enrolment_token import parse_enrolment_token
from fog_common.ids import COORDINATOR
from fog_common.system.ports import HOST, free_port
from fog_common.wire.api.requests import ReadNode
from foglearn.fleet import broker_folder
from foglearn.fleet.broker import Broker, find_mosquitto
from foglearn.fleet.broker_folder import Member
from foglearn.fleet.local_fleet import CLOUD_NODE
from foglearn.job_polling import full_status
from foglearn.settings import Settings, load_settings
from support import cli
from support.broker import require_program

pytestmark = pytest.mark.slow


class MigratingFleet(Fleet):
    """Every program runs on the file of `broker init`; the other machines have copies."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, 2, backend="standin")
        self.lan, self.operator = folder / "lan", str(folder / "lan/fogctl-operator.yaml")
        self.plain_port, self.tls_port, self.password_port = free_port(), free_port(), free_port()
        self.init(
            self.plain_port, "open", *(Member(node, "node", *place) for node, place in self.tiers_and_sites().items())
        )
        for name in (COORDINATOR, *self.tiers_and_sites()):
            more = {} if name == COORDINATOR else {"backend": "standin", "heartbeat_s": 1, "duty": 0.2, "drain_s": 0}
            text = (self.lan / Member(name, "coordinator" if name == COORDINATOR else "node").file).read_text()
            self.file(name).parent.mkdir(exist_ok=True)
            self.file(name).write_text(text + yaml.safe_dump({"state_dir": str(folder / name / "state"), **more}))

    def init(self, port: int, plain: broker_folder.PlaintextMode, *nodes: Member) -> None:
        members = [Member(COORDINATOR, "coordinator"), Member("operator", "operator", role="admin"), *nodes]
        broker_folder.write_fleet_folder(
            self.lan,
            f"{HOST}:{port}",
            "main",
            members,
            plaintext=plain,
            password_port=0 if plain == "open" else self.password_port,
        )

    def file(self, name: str) -> Path:
        local = {COORDINATOR: self.lan / "coordinator.yaml", CLOUD_NODE: self.lan / f"agent-{CLOUD_NODE}.yaml"}
        return local.get(name, self.folder / name / "agent.yaml")

    def start_coordinator(self) -> None:
        self.spawn(
            COORDINATOR,
            [sys.executable, "-m", "fog_coordinator.shell.app", "run", "--config", str(self.file(COORDINATOR))],
        )

    def start_agent(self, node: str, **options: Any) -> None:
        self.spawn(node, [sys.executable, "-m", "fog_agent.app", "run", "--config", str(self.file(node))])

    def restart(self, *names: str) -> None:
        for name in names:
            self.kill(name, signal.SIGTERM, PATIENCE_S)
            self.start_coordinator() if name == COORDINATOR else self.start_agent(name)

    @property
    def _settings(self) -> Settings:
        return load_settings(self.operator)

    def _start_broker(self, kind: str, port: int = 0) -> Broker:
        at, lines = self._settings.broker, (self.lan / "mosquitto.conf").read_text()
        return Broker.start(
            "mosquitto", at.port, lines, self.folder / "broker.log", listener=False, tls=bool(at.tls_ca)
        )


def test_a_job_survives_the_migration_to_tls_and_the_next_job_is_sealed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    require_program("mosquitto", find_mosquitto())
    with MigratingFleet(tmp_path) as fleet:
        with fleet.client(PATIENCE_S) as client:
            fleet.wait_for_nodes(client, 3)
            job = fleet.submit(client, train={"rounds": 100_000})
            before = fleet.whole_round(client, job, 2)

        fleet.init(fleet.tls_port, "keep")
        fleet.restart_broker()
        fleet.restart(COORDINATOR, CLOUD_NODE)
        with fleet.client(PATIENCE_S) as client:
            fleet.whole_round(client, job, 2)
            code, out, err = cli.run(
                capsys, "enroll", *fleet.agents, "--config", fleet.operator, "--timeout", "60", "--json"
            )
            assert code == 0, err
            for each in cli.data_of(out)["lines"]:
                node = parse_enrolment_token(each["line"]).node
                assert agent.main(["join", each["line"], "--config", str(fleet.file(node))]) == 0
                assert "password" not in fleet.file(node).read_text()
                fleet.restart(node)
                fleet.whole_round(client, job, 2)
                assert client.ask(ReadNode(node)).certificate_ends_at

        fleet.init(fleet.tls_port, "close")
        fleet.restart_broker()
        fleet.restart(COORDINATOR)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((HOST, fleet.plain_port))
        with fleet.client(PATIENCE_S) as client:
            fleet.whole_round(client, job, 2)
            client.request("job.stop", job=job)
            fleet.finished(client, job)
            assert all("remove `insecure: true`" in client.ask(ReadNode(node)).note for node in fleet.agents)
            history = full_status(client, job).history
            assert [record.round for record in history] == list(range(1, len(history) + 1))
            assert history[before["round"] - 1].wall_s == before["wall_s"]

            for node in fleet.tiers_and_sites():
                fleet.file(node).write_text(fleet.file(node).read_text().replace(", insecure: true", ""))
            assert not any(
                "insecure" in fleet.file(name).read_text() for name in (COORDINATOR, *fleet.tiers_and_sites())
            )
            fleet.restart(*fleet.tiers_and_sites())
            fleet.wait_for_nodes(client, 3)
            last = fleet.finished(client, fleet.submit(client, name="sealed", train={"rounds": 2}))
            assert [record["updates"] for record in last["history"]] == [2, 2]
            assert not any("insecure" in client.ask(ReadNode(node)).note for node in fleet.tiers_and_sites())
