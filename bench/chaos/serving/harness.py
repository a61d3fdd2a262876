"""Serves a model with onnxruntime on a live fleet of two nodes, and injects faults into it.

A fault kills a process, drains a node (takes its work away), or starts a rollout, which switches to another version of
the model. An episode is one fault together with the requests that clients made until the fleet had recovered.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from typing import Final

import psutil

from bench.chaos.serving.clients import ClientLoop
from bench.chaos.serving.model import NAME, result_file
from bench.chaos.serving.verdict import FAULTY_NODE, HEALTHY_NODE, Episode
from fog_common.errors import FogError, TimedOut
from fog_common.files.folder import FolderFileStore
from fog_common.system.ports import free_port
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import (
    ControlRollout,
    DrainNode,
    PushModel,
    ReadJob,
    ReadModel,
    ReadPush,
    ReadRollout,
    StartRollout,
    SubmitJob,
)
from fog_common.wire.api.rollouts import ENDED_ROLLOUT_PHASES
from foglearn.client import Client
from foglearn.files import upload
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import poll

TIMEOUT_S: Final = 90.0


class ServingHarness:
    """Starts the serving job on a fleet, and has one method for each fault.

    Args:
        downtime_s: How long a killed agent, coordinator or broker stays down.
        canary_requests: The requests on which a canary, the first node in a rollout, must try the new version.
    """

    AGENTS = 2

    def __init__(self, fleet: LocalFleet, client: Client, downtime_s: float, canary_requests: int) -> None:
        self.fleet = fleet
        self.client = client
        self._downtime_s = downtime_s
        self.ports = {node: free_port() for node in (FAULTY_NODE, HEALTHY_NODE)}
        # The model takes microseconds on a shared machine, so a rollout must not judge a version by its speed.
        self._policy: dict[str, float] = {"min_requests": canary_requests, "max_slowdown": 1000}
        self._version = 1
        self._previous_version = 1
        self._push_count = 0
        self._fault_started_at = 0.0

    def serve(self) -> None:
        for node in self.fleet.agents:
            self._start(node)
        self.fleet.wait_for_nodes(self.client, self.AGENTS, TIMEOUT_S)
        self.submit(self._push().ref)
        self.wait(self._not_serving_reason)

    def submit(self, model: str) -> None:
        self.client.ask(SubmitJob({"name": NAME, "method": {"name": "serve"}, "model": {"registry": model}}))

    def close(self) -> None:
        """Stop anything that a subclass runs besides the fleet."""

    def run_episode(self, fault: str, inject_fault: Callable[[], None], kills_entry: bool, loop: ClientLoop) -> Episode:
        """Inject a fault, and wait until the fleet serves again and every client has had an answer.

        `kills_entry` says whether the fault ends the worker that takes requests on FAULTY_NODE. Raise FogError if the
        fleet does not recover, or if a rollout has the wrong outcome.
        """
        self._wait_for_answers(loop)
        old_version = self._version
        self._fault_started_at = time.monotonic()
        inject_fault()
        self._wait_for_answers(loop)
        self.wait(self._not_serving_reason)
        recovered_at = time.monotonic()
        self._wait_for_answers(loop)
        return Episode(
            fault, self._fault_started_at, recovered_at, old_version, self._version, kills_entry, loop.take_calls()
        )

    # -- faults ----------------------------------------------------------------------------------

    def wait_downtime(self) -> None:
        time.sleep(self._downtime_s)

    def kill_worker(self, node: str = FAULTY_NODE) -> None:
        for pid in self.fleet.workers_of(node):
            os.kill(pid, signal.SIGKILL)

    def kill_agent(self, node: str = FAULTY_NODE) -> None:
        workers = [psutil.Process(pid) for pid in self.fleet.workers_of(node)]
        self.fleet.kill(node)
        self.wait_downtime()
        self._start(node)
        self.wait(lambda: any(map(is_running, workers)) and "a worker outlives its agent")

    def kill_coordinator(self) -> None:
        self.fleet.kill("coordinator")
        self.wait_downtime()
        self.fleet.start_coordinator()

    def restart_broker(self) -> None:
        assert self.fleet.broker is not None
        self.fleet.broker.kill()
        self.wait_downtime()
        self.fleet.restart_broker()

    def drain(self, node: str = FAULTY_NODE) -> None:
        self.client.ask(DrainNode(node))
        self.wait(lambda: bool(self.fleet.workers_of(node)) and "the drained node has a worker")
        self.client.ask(DrainNode(node, undo=True))

    def roll_forward(self, meanwhile: Callable[[ServingHarness], None] = lambda harness: None) -> None:
        version = self._push()
        self._roll_out(version)
        meanwhile(self)
        self._expect_rollout_phase("done")
        self._previous_version, self._version = self._version, version.number

    def roll_back(self) -> None:
        self.client.ask(ControlRollout(NAME, "rollback"))
        self._expect_rollout_phase("rolled_back")
        self._version = self._previous_version

    def roll_out_damaged(self) -> None:
        """Roll out a version whose ONNX file gets a flipped bit on the coordinator's disk, after it was verified."""
        version = self._push()
        path = FolderFileStore.in_state_dir(self.fleet.folder / "coordinator").path(
            version.exports["float32"].whole.digest
        )
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 1
        path.write_bytes(content)
        self._roll_out(version)
        self._expect_rollout_phase("rolled_back")

    def roll_out_inverted(self) -> None:
        """Roll out a version whose answers contradict those of the current one, and expect a rollback."""
        self._roll_out(self._push(inverted=True))
        self._expect_rollout_phase("rolled_back")

    # -- parts -----------------------------------------------------------------------------------

    def _start(self, node: str, **options: object) -> None:
        self.fleet.start_agent(node, backend="torch", http={"port": self.ports.get(node, 0)}, **options)

    def _push(self, inverted: bool = False) -> ModelVersion:
        """Add a new version of the model to the coordinator's registry."""
        self._push_count += 1
        file = upload(self.client, result_file(self._push_count, inverted))
        self.client.ask(PushModel(NAME, file))
        push_status = poll(self.client, ReadPush(NAME, file), lambda pushed: bool(pushed.model))
        return self.client.ask(ReadModel(push_status.model)).version

    def _roll_out(self, version: ModelVersion) -> None:
        self._fault_started_at = time.monotonic()
        self.client.ask(StartRollout(NAME, version.ref, self._policy))

    def _expect_rollout_phase(self, phase: str) -> None:
        def not_ended_reason() -> str:
            rollout = self.client.ask(ReadRollout(NAME))
            return "" if rollout.phase in ENDED_ROLLOUT_PHASES else f"rollout: {rollout.line}"

        self.wait(not_ended_reason)
        rollout = self.client.ask(ReadRollout(NAME))
        if rollout.phase != phase:
            raise FogError(f"the rollout is not {phase}: {rollout.line}")

    def _not_serving_reason(self) -> str:
        status = self.client.ask(ReadJob(NAME))
        states = [(server.state, server.version) for server in status.serving.nodes] if status.serving else []
        return "" if states == [("answering", self._version)] * len(self.ports) else f"job: {status.line}"

    def _wait_for_answers(self, loop: ClientLoop) -> None:
        since = time.monotonic()
        self.wait(lambda: (clients := loop.unanswered_clients(since)) and f"clients {clients} get no answer")

    def _check_alive(self) -> None:
        self.fleet.check_alive()

    def wait(self, unmet_condition: Callable[[], object]) -> None:
        """Poll `unmet_condition` until it returns something false. Until then, it returns what is still missing."""
        deadline = time.monotonic() + TIMEOUT_S
        while reason := unmet_condition():
            self._check_alive()
            if time.monotonic() > deadline:
                raise TimedOut(f"after {TIMEOUT_S:g} s: {reason}")
            time.sleep(0.05)


def is_running(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
