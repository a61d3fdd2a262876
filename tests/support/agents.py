"""Starts real agent daemons for tests, and lets a test play their coordinator over a real broker.

By default the agents run `fake_worker.py` in place of real workers, so nothing is trained.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import queue
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.system.inbox import get_within
from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_common.wire.control.fragments import ControlCodec
from fog_common.wire.control.heartbeat_delta import expand_heartbeat
from fog_common.wire.control.messages import (
    ControlMessage,
    Desired,
    DesiredJob,
    Heartbeat,
    HeartbeatDelta,
    Placement,
    WorkerState,
)

FLEET = "main"
SITE = "home"
FAKE_WORKER = [sys.executable, str(Path(__file__).with_name("fake_worker.py"))]
TIMEOUT_S = 60.0
PIDFD_OPEN = 434
MAX_DAEMON_BYTES = 46e6 if sys.version_info >= (3, 14) else 40e6
"""For the same modules, Python 3.14 takes 6 MB more than 3.11."""


def desired_job(name: str, view: int = 1, floor: int = 0, **spec: Any) -> DesiredJob:
    """Return a job without tasks, as the coordinator would ask a node to run it.

    Args:
        view: The version number of its placement on nodes.
        floor: The lowest incarnation (a number that rises with each restart) that its worker may have.
        spec: Further keys of the job file.
    """
    return DesiredJob(name, {"name": name, **spec}, Placement(name, view, "server", ()), floor)


class FakeCoordinator:
    """Receives the agents' messages, and sends those that the test gives it.

    Every wait has a timeout, whose error lists what arrived instead.
    """

    def __init__(self, broker: BrokerConfig) -> None:
        self._events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
        self.bus = MqttBus(broker, "coordinator", self._on_event)
        self._keyframes: dict[str, bytes] = {}
        self.codec = ControlCodec("coordinator-1")
        self.desired_number = 0

    def __enter__(self) -> FakeCoordinator:
        filters = [
            *topics.inbox_filters(FLEET, topics.CLOUD_SITE, topics.COORDINATOR, topics.CONTROL),
            topics.PRESENCE.filter(fleet=FLEET),
        ]
        self.bus.subscribe(*filters, qos=1)
        self.bus.start()
        connected = self.wait_for_event(lambda event: isinstance(event, Connected), "a connection")
        assert isinstance(connected, Connected)
        self.codec.on_connected(connected.max_payload)
        return self

    def __exit__(self, *_: object) -> None:
        self.bus.close()

    def _on_event(self, event: BusEvent) -> None:
        """Expand compressed heartbeats, as the coordinator does."""
        message = _decode_message(event)
        if isinstance(message, Heartbeat):
            self._keyframes[event.topic] = bytes(event.payload)
        elif isinstance(message, HeartbeatDelta) and message.data:
            heartbeat = expand_heartbeat(message, self._keyframes.get(event.topic, b""))
            event = Received(event.topic, messages.encode(heartbeat or message))
        self._events.put(event)

    def wait_for_event(
        self, predicate: Callable[[BusEvent], bool], description: str, timeout_s: float = TIMEOUT_S
    ) -> BusEvent:
        end = time.monotonic() + timeout_s
        seen = []
        while (remaining_s := end - time.monotonic()) > 0:
            try:
                event = get_within(self._events, remaining_s)
            except queue.Empty:
                break
            if predicate(event):
                return event
            seen.append(_describe_event(event))
        raise AssertionError(f"no {description} within {timeout_s:g} s; came: {seen[-12:]}")

    def receive(
        self,
        kind: type[ControlMessage],
        predicate: Callable[[Any], bool] = lambda message: True,
        timeout_s: float = TIMEOUT_S,
    ) -> Any:
        """Return the next message of this type that satisfies `predicate`. Messages before it are dropped."""

        def matches(event: BusEvent) -> bool:
            message = _decode_message(event)
            return isinstance(message, kind) and predicate(message)

        return _decode_message(self.wait_for_event(matches, kind.__name__, timeout_s))

    def wait_for_worker(
        self, name: str, predicate: Callable[[WorkerState], bool], timeout_s: float = TIMEOUT_S
    ) -> WorkerState:
        """Wait for a heartbeat in which the worker of the job `name` satisfies `predicate`, and return its state."""

        def matching_workers(heartbeat: Heartbeat) -> list[WorkerState]:
            return [state for state in heartbeat.workers if state.job == name and predicate(state)]

        heartbeat = self.receive(Heartbeat, lambda heartbeat: bool(matching_workers(heartbeat)), timeout_s)
        return matching_workers(heartbeat)[0]

    def send(self, node: str, message: ControlMessage) -> None:
        for payload in self.codec.encode(message):
            self.bus.publish(topics.from_coordinator(FLEET, SITE, node), payload, qos=1)

    def send_desired(self, node: str, *jobs: DesiredJob, release: bool = False) -> None:
        """Tell a node to run exactly these jobs. `release` tells a node that is draining that it may now stop."""
        self.desired_number += 1
        self.send(node, Desired(self.desired_number, "c1", jobs, release))


class AgentProcess:
    """Runs `fog-agent run` as a child process. `keys` override its configuration, and None removes a key."""

    def __init__(self, folder: Path, broker: BrokerConfig, node: str = "pi-1", **keys: Any) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.node = node
        self.state_dir = folder / "state"
        self.log = folder / "agent.log"
        self.config = folder / "agent.yaml"
        settings = {
            "node": node,
            "site": SITE,
            "fleet": FLEET,
            "state_dir": str(self.state_dir),
            "heartbeat_s": 0.5,
            "worker_command": FAKE_WORKER,
            "energy": {"reader": "model"},
            **keys,
        }
        settings = {key: value for key, value in settings.items() if value is not None}
        settings["broker"] = {"host": broker.host, "port": broker.port}
        self.config.write_text("".join(f"{key}: {_to_yaml(value)}\n" for key, value in settings.items()))
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, program: list[str] | None = None, **environment: str) -> AgentProcess:
        with open(self.log, "ab") as log:
            command = [*(program or [sys.executable, "-m", "fog_agent.app"]), "run", "--config", str(self.config)]
            self.process = subprocess.Popen(
                command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, env={**os.environ, **environment}
            )
        return self

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def wait(self, timeout: float = TIMEOUT_S) -> int:
        assert self.process is not None
        return self.process.wait(timeout)

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def terminate(self) -> None:
        assert self.process is not None
        self.process.terminate()

    def __enter__(self) -> AgentProcess:
        return self if self.process is not None else self.start()

    def __exit__(self, *_: object) -> None:
        if self.process is not None and self.process.poll() is None:
            self.kill()


def is_alive(pid: int) -> bool:
    """Return whether the process is running. A zombie counts as dead."""
    with contextlib.suppress(OSError):
        fields_after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        state = fields_after_name[0]
        return state not in "ZX"
    return False


def wait_for_exit(pid: int, timeout_s: float = TIMEOUT_S) -> bool:
    """Wait for a process that need not be our child, and return whether it ended in time."""
    fd = ctypes.CDLL(None).syscall(PIDFD_OPEN, pid, 0)  # conda-forge's Python has no os.pidfd_open
    if fd < 0:
        return not is_alive(pid)
    import select

    try:
        poll = select.poll()
        poll.register(fd, select.POLLIN)
        return bool(poll.poll(timeout_s * 1000)) or not is_alive(pid)
    finally:
        os.close(fd)


def _decode_message(event: BusEvent) -> ControlMessage | None:
    return messages.decode(event.payload) if isinstance(event, Received) and event.payload else None


def _describe_event(event: BusEvent) -> str:
    message = _decode_message(event)
    if isinstance(message, Heartbeat):
        workers = [(state.job, state.incarnation, state.phase, state.problems) for state in message.workers]
        return f"Heartbeat({workers})"
    return str(message or event)[:200]


def _to_yaml(value: Any) -> str:
    """Return the value as JSON, which is also valid YAML."""
    import json

    return json.dumps(value)
