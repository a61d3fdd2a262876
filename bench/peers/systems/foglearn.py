"""Deploys foglearn for the comparison with Flower and FLARE.

It runs as on real machines and with its defaults: TLS, enrolled nodes, and sealed (end-to-end encrypted) jobs. The
server side consists of the MQTT broker, the coordinator, and the agent of a cloud node that aggregates. A slot is the
number of a node and of its part of the training data.
"""

from __future__ import annotations

import contextlib
import json
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from safetensors.numpy import load_file

from bench.peers.apps.workload import Arrays, Workload
from bench.peers.deployment import SERVER, Deployment, Failed
from bench.peers.network import ON_NODES, SERVER_ADDRESS, is_listening
from bench.peers.systems.base import PORT, System
from bench.peers.workloads import SEED
from fog_common.errors import Unreachable
from fog_common.wire.api.requests import ListNodes, ReadJob
from fog_common.wire.api.states import ENDED_STATES, FAILED, ONLINE
from foglearn.client import Client
from foglearn.fleet.broker import find_mosquitto
from foglearn.settings import load_settings

JOB: Final = "bench"
OPERATOR: Final = "fogctl-operator.yaml"
"""The configuration file with which the command line tool, fogctl, connects to the fleet."""
AS_USER: Final = ("unshare", "--map-user=1000", "--map-group=1000")
"""A prefix that runs a command as an ordinary user.

As root, the broker would switch to mosquitto's own user, which does not exist in the benchmark's user namespace.
"""


def job_file(workload: Workload) -> dict[str, Any]:
    return {
        "name": JOB,
        "seed": SEED,
        "method": {"name": "fedavg", "local_steps": workload.local_steps},
        "model": {
            "name": "mlp",
            "hidden": workload.hidden,
            "input_shape": workload.input_shape,
            "classes": workload.classes,
        },
        "data": {"name": "rows", "local": True, "scale": {"shift": [workload.shift], "divide": [workload.divide]}},
        "train": {"rounds": workload.rounds, "batch_size": workload.batch_size, "lr": workload.lr},
        "nodes": {"count": workload.nodes},
        "evaluation": {"where": "central" if workload.unequal else "none"},
        **({"compression": "none"} if workload.exact else {}),
    }


def init_fleet(deployment: Deployment) -> None:
    """Write the certificates, and the configuration of the server side and the operator."""
    listen = f"--listen={SERVER_ADDRESS}:{PORT}"
    deployment.run("init", *AS_USER, "fogctl", "broker", "init", listen, "--out", deployment.folder)


def start_broker_and_coordinator(deployment: Deployment) -> None:
    mosquitto = find_mosquitto()
    if mosquitto is None:
        raise Failed("mosquitto is not installed (Debian: apt install mosquitto)")
    deployment.start(SERVER, "broker", *AS_USER, mosquitto, "-c", "mosquitto.conf")
    deployment.wait("the broker to listen", lambda: is_listening(PORT))
    deployment.start(SERVER, "coordinator", "fog-coordinator", "run", "--config", "coordinator.yaml")


def enrol_nodes(deployment: Deployment, settings: dict[str, dict[str, Any]]) -> None:
    """Enrol the nodes that `settings` names, and add their settings to their files `agent-NODE.yaml`."""
    answer = deployment.run("enroll", "fogctl", "enroll", *settings, "--json", "--timeout=60", "--config", OPERATOR)
    for node, enrolment in zip(settings, json.loads(answer)["data"]["lines"], strict=True):
        config = deployment.folder / f"agent-{node}.yaml"
        deployment.run(f"join-{node}", *ON_NODES, "fog-agent", "join", enrolment["line"], "--config", config)
        with config.open("a") as file:
            file.writelines(f"{key}: {json.dumps(value)}\n" for key, value in settings[node].items())


class Foglearn(System):
    title = package = "foglearn"
    enrolment_ports = (PORT + 1,)
    _submitted = False
    _closed = 0
    _last_round = 0

    def configure(self) -> None:
        init_fleet(self.deployment)
        if self.workload.unequal:
            with (self.folder / "agent-cloud-1.yaml").open("a") as file:
                file.write(f"datasets: {json.dumps({'rows': str(self.workload.test_file)})}\n")
        (self.folder / "job.yaml").write_text(json.dumps(job_file(self.workload)))

    def enrol(self) -> None:
        settings = {
            node: {"datasets": {"rows": str(self.workload.rows_file(slot))}, "duty": self.workload.duty(slot)}
            for slot, node in enumerate(self.nodes)
        }
        enrol_nodes(self.deployment, settings)

    def ca_file(self) -> Path:
        return self.folder / "ca.crt"

    def encryption(self) -> str:
        if not self._submitted:
            return super().encryption()
        if not self._client.ask(ReadJob(JOB, self._last_round)).sealed:
            raise Failed("the job is not sealed")
        return f"{super().encryption()}, sealed"

    def start_server(self) -> None:
        start_broker_and_coordinator(self.deployment)
        self.deployment.start(SERVER, "cloud-1", "fog-agent", "run", "--config", "agent-cloud-1.yaml")

    def node_command(self, slot: int) -> list[str | Path]:
        return ["fog-agent", "run", "--config", f"agent-{self.nodes[slot]}.yaml"]

    def have_nodes_joined(self) -> bool:
        with contextlib.suppress(Unreachable):
            online = sum(node.state == ONLINE for node in self._client.ask(ListNodes()).nodes)
            return online > len(self.nodes)  # the cloud node counts too
        return False

    def submit(self) -> None:
        self.deployment.run("submit", "fogctl", "submit", "job.yaml", "--config", OPERATOR)
        self._submitted = True

    def job_state(self) -> str:
        return self._client.ask(ReadJob(JOB, self._last_round)).state

    def closed_rounds(self) -> int:
        """Return the number of rounds in the coordinator's history that have the updates of all nodes."""
        with contextlib.suppress(Unreachable):
            status = self._client.ask(ReadJob(JOB, self._last_round))
            if status.state == FAILED:
                raise Failed(f"the job failed: {status.why}")
            for closed in status.history:
                self._last_round = closed.round
                self._accuracy_by_round[closed.round] = closed.numbers.get("accuracy", 0.0)
                if closed.updates == len(self.nodes):
                    self._closed += 1
        return self._closed

    def best_accuracy(self) -> float:
        self.closed_rounds()
        return max(self._accuracy_by_round.values())

    def model(self) -> Arrays:
        self.deployment.wait("the job to end", lambda: self.job_state() in ENDED_STATES)
        self.deployment.run("result", "fogctl", "job", "result", JOB, "--out", "result", "--config", OPERATOR)
        return dict(load_file(self.folder / "result" / f"{JOB}.safetensors"))

    @cached_property
    def _client(self) -> Client:
        """The operator's connection, which stays open until this process ends."""
        return Client(load_settings(str(self.folder / OPERATOR))).__enter__()
