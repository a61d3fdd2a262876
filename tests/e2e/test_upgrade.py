"""A sealed fleet of commit 3eb31fd6b is upgraded in stages while it trains, serves and watches a pump, as
docs/how-to/upgrade.md says. With `--tier chaos` it is upgraded again, to today's code with a higher protocol number.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

import pytest

from e2e.conftest import PATIENCE_S, SecureFleet
from fog_common.bus.base import BrokerConfig
from fog_common.compat.version import VERSION
from fog_common.system.ports import HOST, free_port
from fog_testkit.fleets.cluster_faults import poll_in_background
from fog_testkit.fleets.engines import scratch_folder, wait_until
from foglearn.demo.plant import ALARM_TOPIC, Plant
from foglearn.fleet.broker import Broker, find_mosquitto
from support import few
from support.broker import require_program
from support.echo_server import fetch
from support.paths import ROOT
from support.releases import AFTER_0_4_0, RUN_ALL

OLD, NEW, RAISED = range(3)
SEVEN = (ROOT / "examples/seven.json").read_bytes()
DIGITS = {
    "model": {"name": "mlp", "hidden": [32]},
    "method": {"name": "fedavg", "local_steps": 20},
    "nodes": {"select": {"tier": ["edge"]}},
}
ADVICE = "speaks another protocol than the coordinator; upgrade its agent"


class MixedFleet(SecureFleet):
    """Each process runs the release in `releases`. agent-1 reads a pump from the site's broker."""

    def __init__(self, folder: Path, site_broker: Broker) -> None:
        # A shared spawner would fork workers of its own version. The duty keeps the endless job from taking all cores.
        super().__init__(folder, 2, agent_options={"spawner": "", "duty": 0.1, "drain_s": 1.0})
        self.releases = defaultdict(lambda: OLD)
        (raised := folder / "raised").mkdir()
        (raised / "sitecustomize.py").write_text("from fog_common.wire import protocol\nprotocol.PROTOCOL += 1\n")
        self._prefixes = {OLD: AFTER_0_4_0.unpack(folder / "old"), NEW: [], RAISED: ["env", f"PYTHONPATH={raised}"]}
        self._commands = {}
        self._pump_options = {
            "sources": {"pump": {"mqtt": {"broker": "plant", "topic": "hall/{machine}", "time": "ts"}}},
            "brokers": {"plant": {"host": site_broker.host, "port": site_broker.port, "publish_under": ALARM_TOPIC}},
            "policy": {"record": {"sources": ["pump"]}, "alarms": {}, "capture": {"labellers": ["operator"]}},
        }

    def start_agent(self, node: str, **options) -> None:
        super().start_agent(node, **options | (self._pump_options if node == "agent-1" else {}))

    def start_spawner(self) -> None:
        """Each agent starts its own workers."""

    def spawn(self, name: str, command: list[str], **options) -> None:
        self._commands[name] = command
        super().spawn(name, [*self._prefixes[self.releases[name]], *command], **options)

    def upgrade(self, *names: str) -> None:
        """Do what the packages do: stop the services, and start the next release on the same configuration and state."""
        for name in names:
            self.kill(name, signal.SIGTERM, PATIENCE_S)
        for name in names:
            self.releases[name] += 1
            self.spawn(name, self._commands[name])

    def run(self, release: int, line: str) -> subprocess.CompletedProcess:
        command = [*self._prefixes[release], sys.executable, "-P", "-c", RUN_ALL, line]
        return subprocess.run(command, env=os.environ | {"COLUMNS": "200"}, capture_output=True, text=True, check=False)

    def try_fogctl(self, line: str, release: int) -> subprocess.CompletedProcess:
        return self.run(release, f"{line} --config {self.broker_dir / 'fogctl-operator.yaml'} --timeout 60 --json")

    def fogctl(self, line: str) -> dict:
        """Run a command with the coordinator's release."""
        ended = self.try_fogctl(line, self.releases["coordinator"])
        assert ended.returncode == 0 or line == "status", ended.stdout + ended.stderr
        return json.loads(ended.stdout)["data"]

    def submit_file(self, name: str, **spec) -> None:
        (file := self.folder / f"{name}.json").write_text(json.dumps({"name": name, **DIGITS, **spec}))
        self.fogctl(f"submit {file}")

    def nodes(self) -> dict[str, tuple[str, str, bool]]:
        rows = self.fogctl("node list")["nodes"]
        return {row["node"]: (row["state"], row["version"], ADVICE in row["note"]) for row in rows}

    def await_nodes(self) -> None:
        expected = {
            node: (
                "online",
                AFTER_0_4_0.version if self.releases[node] == OLD else VERSION,
                self.releases[node] != self.releases["coordinator"],
            )
            for node in self.tiers_and_sites()
        }
        wait_until(lambda: self.nodes() == expected, f"the nodes {expected}")

    def _start_broker(self, kind: str, port: int = 0):
        port = free_port()
        nodes = " ".join(f"--node {node}:{tier}:{site}" for node, (tier, site) in self.tiers_and_sites().items())
        init = f"broker init --listen {HOST}:{port} --password-port {free_port()} --out {self.broker_dir} {nodes}"
        self.run(OLD, init).check_returncode()
        return super()._start_broker(kind, port)


def run_pump(plant: Plant, mode: str) -> float:
    """Return the time at which the site's broker got the event of this change."""
    while not plant.alarm_messages.empty():
        plant.alarm_messages.get()
    plant.set_mode("pump-1", mode)
    while True:
        message = plant.alarm_messages.get(timeout=PATIENCE_S)
        if message.topic.endswith("/events") and json.loads(message.payload).get("anomaly") is (mode == "fault"):
            return time.time()


def answer(url: str) -> tuple[str, tuple[float, ...]]:
    """The version that a node serves, and its scores for a seven."""
    status, body = fetch(url, "/v2/models/m/infer", SEVEN)
    assert status == 200 and body["outputs"][-1]["data"] == ["7"], body
    return body["model_version"], tuple(body["outputs"][0]["data"])


@pytest.mark.slow
def test_an_old_node_stays_on_watch_and_loses_no_alarm_while_the_fleet_is_upgraded():
    require_program("mosquitto", find_mosquitto())
    with (
        scratch_folder() as folder,  # as root, `broker init` refuses a folder that the user mosquitto cannot reach
        Broker.start("mosquitto", log=folder / "plant-broker.log") as broker,
        Plant(BrokerConfig(broker.host, broker.port), ["pump-1"], seed=0) as plant,
    ):
        with MixedFleet(folder, broker) as fleet:
            start_work(fleet)
            for _ in (NEW, RAISED) if few.tier == "chaos" else (NEW,):
                upgrade_in_stages(fleet, plant)
            fleet.fogctl("job stop long")
            wait_until(lambda: fleet.fogctl("job status long")["state"] == "finished", "the end of the job")
            assert fleet.fogctl("job status long")["metrics"]["accuracy"] > 0.9
        assert [log.name for log in folder.rglob("*.log") if "Traceback" in log.read_text()] == []


def start_work(fleet: MixedFleet) -> None:
    fleet.await_nodes()
    fleet.submit_file("first", train={"rounds": 10, "lr": 0.3})
    wait_until(lambda: fleet.fogctl("job status first")["state"] == "finished", "the first job")
    fleet.fogctl(f"job result first --out {fleet.folder}")
    fleet.fogctl(f"model push {fleet.folder}/first.safetensors --name m")
    fleet.fogctl("serve m --name s --node agent-2")
    fleet.fogctl("watch pump --learn 15s --hold 1 --events plant")
    wait_until(lambda: machine_states(fleet) == ["normal"], "a pump that is learned")
    fleet.submit_file("long", train={"rounds": 100_000})
    wait_until(lambda: fleet.fogctl("job status long")["round"] > 1, "a round")
    assert all(fleet.fogctl(f"job status {job}")["sealed"] for job in ("long", "s"))


def machine_states(fleet: MixedFleet) -> list[str]:
    return [machine["state"] for machine in fleet.fogctl("alarms machines")["machines"]]


def upgrade_in_stages(fleet: MixedFleet, plant: Plant) -> None:
    def alarms_since(start: float) -> list[dict]:
        alarms = fleet.fogctl("alarms list --all")["alarms"]
        return [each for each in alarms if each["kind"] == "anomaly" and (each["ended_at"] or time.time()) > start]

    (url,) = (node["url"] for node in fleet.fogctl("job status s")["serving"]["nodes"])
    first_answer = answer(url)
    with poll_in_background(lambda: answer(url)) as answers:
        fleet.upgrade("coordinator", "cloud-1")
        fleet.await_nodes()
        refusal = fleet.try_fogctl("node list", fleet.releases["agent-1"])
        assert refusal.returncode and "upgrade this client" in refusal.stdout
        assert ADVICE in json.dumps(fleet.fogctl("status"))
        paused = fleet.fogctl("job status long")
        assert paused["state"] == "paused" and machine_states(fleet) == ["unknown"]

        clogged_at = time.time()
        event_at = run_pump(plant, "fault")
        end_event_at = run_pump(plant, "normal")
        assert not alarms_since(clogged_at) and machine_states(fleet) == ["unknown"]

        fleet.upgrade("agent-1")
        fleet.await_nodes()
        wait_until(lambda: any(each["ended_at"] for each in alarms_since(clogged_at)), "the alarm of the old node")
        wait_until(lambda: machine_states(fleet) in (["normal"], ["unsettled"]), "a watched pump")
        (alarm,) = alarms_since(clogged_at)
        assert clogged_at - 1 < alarm["started_at"] < event_at + 1 and alarm["ended_at"] < end_event_at + 1
        assert alarm["count"] == 1 and fleet.fogctl("job status long")["state"] == "paused"
        fleet.fogctl(f"alarms close {alarm['number']} --expected")  # or the next fault would count as a recurrence
    assert set(answers) == {first_answer}

    fleet.upgrade("agent-2")
    fleet.await_nodes()
    wait_until(lambda: fleet.fogctl("job status long")["round"] > paused["round"] + 1, "more rounds")
    wait_until(lambda: fleet.fogctl("job status s")["serving"]["nodes"][0]["state"] == "answering", "the model")
    assert answer(fleet.fogctl("job status s")["serving"]["nodes"][0]["url"]) == first_answer
