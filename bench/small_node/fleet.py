"""A site for small nodes: a fleet with TLS, the plant's broker, machines that replay readings, and cameras."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import paho.mqtt.client as paho
import psutil

from bench.small_node import meters
from bench.small_node.inputs import Rows
from fog_common.wire.api.fleet import WorkerInfo
from fog_common.wire.api.requests import ReadNode
from fog_testkit.fleets.tls import TlsFleet
from foglearn import connection, submission
from foglearn.fleet.broker import Broker

T = TypeVar("T")
NODE: Final = "agent-1"
OTHER_NODE: Final = "agent-2"
TIMEOUT_S: Final = 300.0
ALARM_POLICY: Final = {"alarms": {}, "capture": {"labellers": ["operator"]}}
_AS_INSTALLED: Final = ("env", "-u", "FOGLEARN_DATA", "-u", "OMP_NUM_THREADS")


class Message(NamedTuple):
    received_at: float
    """By `time.monotonic`."""
    topic: str
    fields: dict[str, Any]


def sensor(topic: str) -> dict[str, Any]:
    """Return the entry of a sensor under an agent's `sources`."""
    return {"mqtt": {"broker": "plant", "topic": topic}}


class Site(TlsFleet):
    """Its agents have the defaults of an installed one, and report alarms."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack, nodes: int = 2) -> None:
        super().__init__(folder, nodes, start_agents=False, metrics=False, log_level="INFO")
        self.prefixes: dict[str, Sequence[str]] = {}
        """What to put before the command of a process, so that it runs another release."""
        self.machines: Mapping[str, Rows] = {}
        """What `replay` sends on each topic."""
        self.messages: list[Message] = []
        """What the nodes and the bare loop have published on the plant's broker."""
        self.latest: dict[str, dict[str, Any]] = {}
        """The last of these messages on each topic."""
        self._stack = stack
        self.plant = stack.enter_context(Broker.start("mosquitto"))
        self.plant_client = paho.Client(paho.CallbackAPIVersion.VERSION2)
        self.plant_client.on_message = self._on_message
        self.plant_client.connect(self.plant.host, self.plant.port)
        self.plant_client.subscribe([("alarms/#", 0), ("bare/#", 0)])
        self.plant_client.loop_start()
        stack.callback(self.plant_client.loop_stop)
        stack.callback(self.plant_client.disconnect)
        stack.enter_context(self)
        self.operator = stack.enter_context(self.client(TIMEOUT_S))
        self.api = connection.Fleet(self.operator, contextlib.ExitStack())

    def add_node(self, node: str, sources: Mapping[str, Any], **options: Any) -> None:
        plant = {"host": self.plant.host, "port": self.plant.port, "publish_under": "alarms"}
        defaults = {"heartbeat_s": 5.0, "shares_machine": False, "policy": ALARM_POLICY}
        self.start_agent(node, sources=sources, **defaults | {"brokers": {"plant": plant}} | options)
        self.wait_for(f"{node} online", lambda: (node, "online") in ((n.node, n.state) for n in self.api.nodes()))

    def add_camera(self, clip: Path) -> dict[str, Any]:
        """Show the clip on an RTSP camera, and return its entry under an agent's `sources`."""
        from bench.sources.camera_stand_in import StandInCamera, find_mediamtx

        if (mediamtx := find_mediamtx()) is None:
            raise SystemExit("mediamtx is missing; run `make bench-node`, or set FOGLEARN_MEDIAMTX")
        return dict(self._stack.enter_context(StandInCamera(mediamtx, self.folder / clip.stem, clip)).source)

    def replay(self, machines: Mapping[str, Rows]) -> None:
        """Send a reading a second on each topic, spread over the second, until `machines` is changed to be empty.

        The rows run forwards and then backwards, so that there is no jump at their end.
        """

        def run() -> None:
            started_at, second = time.monotonic(), 0
            while topics := self.machines:
                for index, (topic, rows) in enumerate(topics.items()):
                    time.sleep(max(0.0, started_at + second + index / len(topics) - time.monotonic()))
                    turn, row = divmod(second, len(rows))
                    self.plant_client.publish(topic, json.dumps(rows[~row if turn % 2 else row]))
                second += 1

        self.machines = machines
        self._stack.callback(setattr, self, "machines", {})
        threading.Thread(target=run, daemon=True).start()

    def fogctl(self, *words: object, prefix: Sequence[str] = ()) -> None:
        command = [*_AS_INSTALLED, *prefix, sys.executable, "-P", "-c", "from fogctl.app import main; main()"]
        environment = os.environ | {"FOGLEARN_CONFIG": str(self.broker_dir / "fogctl-operator.yaml")}
        ended = subprocess.run(
            [*command, *map(str, words)], cwd=self.folder, env=environment, capture_output=True, text=True, check=False
        )
        if ended.returncode:
            raise RuntimeError(f"fogctl {' '.join(map(str, words))}:\n{ended.stdout}{ended.stderr}")

    def serve(self, model: Path, node: str, *sources: str, name: str = "", hold_s: float | None = 2) -> None:
        """Push a model, by default under its file's name, and serve it. This does not wait for answers."""
        self.api.models.push(model, name := name or model.stem)
        method = {"name": "serve", "sources": sources, "events": "plant", "hold_s": hold_s}
        job = {"method": method, "model": {"registry": name}, "nodes": {"select": {"names": [node]}}}
        submission.start_serving(self.operator, job | {"name": f"serve-{name}"}, timeout_s=TIMEOUT_S)

    def statuses(self) -> dict[str, dict[str, Any]]:
        return {topic: fields for topic, fields in self.latest.copy().items() if topic.endswith("/status")}

    def wait_for_answers(self, count: int) -> None:
        """Wait until so many status topics have an answer."""
        self.wait_for(
            f"answers on {count} topics", lambda: sum("answer_time" in s for s in self.statuses().values()) >= count
        )

    def wait_for(self, what: str, find: Callable[[], T | None], timeout_s: float = TIMEOUT_S) -> T:
        deadline = time.monotonic() + timeout_s
        while not (found := find()):
            self.check_alive()
            if time.monotonic() > deadline:
                raise TimeoutError(f"no {what} after {timeout_s:.0f} s:\n{self.log(NODE)[-3000:]}")
            time.sleep(0.2)
        return found

    def tree(self, name: str) -> list[psutil.Process]:
        return meters.tree(self.processes[name].pid)

    def workers(self, node: str) -> tuple[WorkerInfo, ...]:
        return self.operator.ask(ReadNode(node)).workers

    def answers(self, node: str) -> Counter[str]:
        """Return the answers of each job for its sources, as of the node's last heartbeat."""
        return Counter({each.job: sum(source.answers for source in each.sources) for each in self.workers(node)})

    def reserved_mb(self, node: str) -> float:
        return self.operator.ask(ReadNode(node)).memory_reserved_bytes / 1e6

    def spawn(self, name: str, command: list[str], stdin: int = subprocess.DEVNULL) -> None:
        super().spawn(name, [*_AS_INSTALLED, *self.prefixes.get(name, ()), *command], stdin)

    def _uses_spawner(self) -> bool:
        return False

    def _on_message(self, client: paho.Client, userdata: None, message: paho.MQTTMessage) -> None:
        if message.payload:
            self.latest[message.topic] = json.loads(message.payload)
            self.messages.append(Message(time.monotonic(), message.topic, self.latest[message.topic]))


@contextlib.contextmanager
def running_site(nodes: int = 2) -> Iterator[Site]:
    """Start a site without nodes. After an error its folder is kept, with the logs."""
    folder = Path(tempfile.mkdtemp(prefix="foglearn-node-"))
    folder.chmod(0o711)  # a mosquitto that root has started reads its files as another user
    try:
        with contextlib.ExitStack() as stack:
            yield Site(folder, stack, nodes)
    except Exception as error:
        error.add_note(f"The logs are in {folder}.")
        raise
    shutil.rmtree(folder)
