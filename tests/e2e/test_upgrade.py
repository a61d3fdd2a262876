"""A sealed fleet of the last release is upgraded piece by piece while it trains, serves and publishes a sensor's
events, as docs/how-to/upgrade.md says.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from e2e.conftest import PATIENCE_S, SecureFleet
from fog_common.bus.base import BrokerConfig
from fog_common.compat.version import VERSION
from fog_common.system.ports import HOST, free_port
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.requests import ListMachines, Ping, ReadJob, ReadNode
from fog_common.wire.versions import alarm_refusal
from fog_testkit.fleets.cluster_faults import poll_in_background
from fog_testkit.fleets.engines import scratch_folder, wait_until
from foglearn.demo.plant import ALARM_TOPIC, Plant
from foglearn.fleet.broker import Broker, find_mosquitto
from foglearn.job_polling import full_status
from support.broker import require_program
from support.echo_server import fetch
from support.paths import ROOT
from support.releases import COMMANDS, RUN_ALL, last_release
from support.serving import serve_live

LAST = last_release()
OLD, NEW = LAST.version, VERSION
SEVEN = (ROOT / "examples/seven.json").read_bytes()
DIGITS = {
    "model": {"name": "mlp", "hidden": [32]},
    "method": {"name": "fedavg", "local_steps": 20},
    "nodes": {"select": {"tier": ["edge"]}},
}
D2D = {
    "method": {"name": "fog", "mode": "d2d", "local_steps": 20, "consensus": {"graph": "ring", "turns": 2}},
    "topology": {"layers": [{"on": "member", "size": 3}]},
}
PUMP_TOPIC = f"{ALARM_TOPIC}/agent-1/pumps/pump"


class MixedFleet(SecureFleet):
    """The last release writes the broker's files, and runs every process whose name is not in `upgraded`.

    agent-1 reads a pump from the site's broker, with the keys that 0.3.0 has for that.
    """

    def __init__(self, folder: Path, agents: int, site_broker: Broker) -> None:
        # A shared spawner would fork workers of its own version. The duty keeps the endless jobs from taking all cores.
        super().__init__(folder, agents, agent_options={"spawner": "", "duty": 0.1})
        self.upgraded = set[str]()
        self.prefixes = {OLD: LAST.unpack(folder / "last"), NEW: []}
        self._commands: dict[str, list[str]] = {}
        self._pump_options = {
            "sources": {"pump": {"mqtt": {"broker": "plant", "topic": "hall/pump-1/#", "time": "ts"}}},
            "brokers": {"plant": {"host": site_broker.host, "port": site_broker.port, "publish_under": ALARM_TOPIC}},
            "policy": {"record": {"sources": ["pump"]}},
        }

    def start_agent(self, node: str, **options) -> None:
        super().start_agent(node, **options | (self._pump_options if node == "agent-1" else {}))

    def start_spawner(self) -> None:
        """Each agent starts its own workers."""

    def spawn(self, name: str, command: list[str], **options) -> None:
        self._commands[name] = command
        super().spawn(name, [*self.prefixes[NEW if name in self.upgraded else OLD], *command], **options)

    def upgrade(self, *names: str) -> None:
        """Do what the packages do: stop the services in order, and start the new programs on the same configuration and
        state.
        """
        for name in names:
            self.kill(name, signal.SIGTERM, PATIENCE_S)
        self.upgraded.update(names)
        for name in names:
            self.spawn(name, self._commands[name])

    def python(self, version: str, *arguments: object) -> str:
        command = [*self.prefixes[version], sys.executable, "-P", *map(str, arguments)]
        ended = subprocess.run(
            command, env=os.environ | {"COLUMNS": "200"}, capture_output=True, text=True, check=False
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    def fogctl(self, version: str, *commands: str) -> str:
        options = f"--config {self.broker_dir / 'fogctl-operator.yaml'} --timeout 60"
        return self.python(
            version, "-c", RUN_ALL, *(f"{line.format(out=self.folder / 'out')} {options}" for line in commands)
        )

    def _start_broker(self, kind: str, port: int = 0):
        port = free_port()
        nodes = " ".join(f"--node {node}:{tier}:{site}" for node, (tier, site) in self.tiers_and_sites().items())
        self.python(
            OLD,
            "-c",
            RUN_ALL,
            f"broker init --listen {HOST}:{port} --password-port {free_port()} --out {self.broker_dir} {nodes}",
        )
        return super()._start_broker(kind, port)


class EventClient:
    """A client of the site's broker that was written for the last release."""

    def __init__(self, plant: Plant) -> None:
        self.plant = plant
        self.messages: dict[str, list[dict]] = {f"{PUMP_TOPIC}/events": [], f"{PUMP_TOPIC}/status": []}

    def follow_a_fault(self) -> list[set[tuple[str, type]]]:
        """Clog the pump and clean it. Return the fields of the event and the status that tell of each."""
        fields = []
        for mode in ("fault", "normal"):
            seen = {topic: len(messages) for topic, messages in self._receive().items()}
            self.plant.set_mode("pump-1", mode)
            fields += [self._await(topic, count, mode == "fault") for topic, count in seen.items()]
        return fields

    def _await(self, topic: str, after: int, anomaly: bool) -> set[tuple[str, type]]:
        def found() -> list[dict]:
            return [each for each in self._receive()[topic][after:] if each.get("anomaly") is anomaly]

        wait_until(found, f"anomaly={anomaly} on {topic}")
        message = found()[0]
        assert [message[key] for key in ("node", "model", "source", "version")] == ["agent-1", "pumps", "pump", 1]
        return {(key, type(value)) for key, value in message.items()}

    def _receive(self) -> dict[str, list[dict]]:
        while not self.plant.alarm_messages.empty():
            message = self.plant.alarm_messages.get()
            assert message.topic in self.messages and message.payload, "a topic has changed or was cleared"
            self.messages[message.topic].append(json.loads(message.payload))
        return self.messages


def answer(url: str) -> tuple[str, tuple[float, ...]]:
    """The version that a node serves, and its scores for a seven."""
    status, body = fetch(url, "/v2/models/m/infer", SEVEN)
    assert status == 200 and body["outputs"][-1]["data"] == ["7"], body
    return body["model_version"], tuple(body["outputs"][0]["data"])


@pytest.mark.slow
def test_a_sealed_fleet_of_the_last_release_trains_and_serves_through_each_upgrade_step():
    require_program("mosquitto", find_mosquitto())
    with (
        scratch_folder() as folder,  # as root, `broker init` refuses a folder that the user mosquitto cannot reach
        Broker.start("mosquitto", log=folder / "plant-broker.log") as broker,
        Plant(BrokerConfig(broker.host, broker.port), ["pump-1"], seed=0) as plant,
    ):
        upgrade_step_by_step(folder, broker, EventClient(plant))


def upgrade_step_by_step(folder: Path, site_broker: Broker, events: EventClient) -> None:
    fleet = MixedFleet(folder, 3, site_broker)
    fleet.upgraded.add("agent-3")  # a new board, which joins before its server is upgraded
    with fleet, fleet.client(PATIENCE_S) as client:

        def check_node_list(fogctl: str, *upgraded: str) -> None:
            expected = {node: NEW if node in upgraded else OLD for node in fleet.tiers_and_sites()}
            rows = {
                words[0]: words for line in fleet.fogctl(fogctl, "node list").splitlines() if (words := line.split())
            }
            assert all({"online", version} <= set(rows[node]) for node, version in expected.items()), rows

        def check_commands(fogctl: str) -> bytes:
            """Returns the result of the first job, as this fogctl downloads it."""
            (file := folder / "out/first.safetensors").unlink(missing_ok=True)
            fleet.fogctl(fogctl, *COMMANDS)
            return file.read_bytes()

        def check_pump(version: str) -> None:
            """Its node has no `policy.alarms`, so the new coordinator must not call it normal."""
            reason = "upgrade the node" if alarm_refusal(version) else "under `policy` in its agent.yaml"
            assert all(old <= new for old, new in zip(old_fields, events.follow_a_fault(), strict=True))
            wait_until(
                lambda: (
                    [(each.node, each.state, reason in each.reason) for each in client.ask(ListMachines()).machines]
                    == [("agent-1", "withheld", True)]
                ),
                f"a withheld machine with the reason {reason!r}",
            )

        def whole_round(job: str) -> None:
            """Wait for a new round with the examples of all nodes. A cluster sends them in one update."""
            fleet.until(
                client,
                job,
                lambda status: any(record["examples"] == all_examples for record in status["history"]),
                "round with all nodes",
                after=client.request("job.status", job=job)["round"] + 1,
            )

        def begin(job: str, **sections) -> None:
            fleet.in_round(client, fleet.submit(client, name=job, train={"rounds": 100_000}, **DIGITS | sections), 1)
            whole_round(job)
            assert client.ask(ReadJob(job)).sealed

        def finish(job: str) -> dict:
            client.request("job.stop", job=job)
            fleet.finished(client, job)
            status = reply_to_json(full_status(client, job))
            assert [record["round"] for record in status["history"]] == list(range(1, status["round"] + 1))
            return status

        def upgrade(*names: str, during: str) -> None:
            """The other nodes answer every request meanwhile. Afterwards all nodes train and answer again."""
            node = names[-1]
            with poll_in_background(lambda: {answer(url) for other, url in urls.items() if other != node}) as answers:
                fleet.upgrade(*names)
                wait_until(
                    lambda: (seen := client.ask(ReadNode(node))).state == "online" and seen.version == NEW,
                    f"{node} with {NEW}",
                )
                whole_round(during)
                wait_until(
                    lambda: all(fetch(url, "/v2/models/m/ready")[0] == 200 for url in urls.values()),
                    "the model on each node",
                )
                wait_until(
                    lambda: [each.state for each in client.ask(ReadJob("s")).serving.nodes] == ["answering"] * 3,
                    "three nodes that answer",
                )
            assert set.union(*answers) == {answer(url) for url in urls.values()} == {first_answer}

        # The old coordinator and root, with an agent and a fogctl of this version.
        fleet.wait_for_nodes(client, 4)
        assert client.ask(Ping()).version == OLD
        check_node_list(NEW, "agent-3")
        fleet.fogctl(OLD, "data record pump --as pumps --for 15s")
        first = fleet.finished(client, fleet.submit(client, name="first", train={"rounds": 10, "lr": 0.3}, **DIGITS))
        all_examples = next(record["examples"] for record in first["history"] if record["updates"] == 3)
        fleet.fogctl(OLD, "job result first --out {out}", "model push {out}/first.safetensors --name m")
        urls = serve_live(client, "m", nodes=DIGITS["nodes"])
        first_answer = answer(urls["agent-1"])
        assert client.ask(ReadJob("s")).sealed
        wait_until(lambda: "pumps" in client.ask(ReadNode("agent-1")).datasets, "a recording")
        fleet.fogctl(OLD, "train pumps --set model.name=kmeans", "serve pumps --source pump --events plant --hold 1")
        old_fields = events.follow_a_fault()
        assert {("id", str), ("time", str), ("score", float)} <= old_fields[0]
        begin("long")
        result = check_commands(NEW)

        # Back up, and upgrade the server. The operator still has the old fogctl.
        fleet.python(
            OLD,
            "-m",
            "fog_coordinator.shell.app",
            "backup",
            folder / "backup.tgz",
            "--config",
            folder / "coordinator.yaml",
        )
        upgrade("coordinator", "cloud-1", during="long")
        assert (client.ask(Ping()).version, client.ask(Ping()).troubles) == (NEW, ())
        check_node_list(OLD, "cloud-1", "agent-3")
        assert check_commands(OLD) == result
        check_pump(OLD)

        # The first stage. Before the next one, the doctor finds nothing and a job finishes.
        upgrade("agent-1", during="long")
        check_node_list(NEW, "cloud-1", "agent-1", "agent-3")
        check_pump(NEW)
        fleet.fogctl(NEW, "doctor")
        assert finish("long")["metrics"]["accuracy"] > 0.9

        # The second stage, during a job that the new coordinator has given to old and new agents. They exchange
        # their models with each other.
        begin("later", **D2D)
        upgrade("agent-2", during="later")
        assert "consensus_error" in finish("later")["history"][0]
        check_node_list(NEW, *fleet.tiers_and_sites())
        assert check_commands(NEW) == result
    assert [log.name for log in folder.rglob("*.log") if "Traceback" in log.read_text()] == []
