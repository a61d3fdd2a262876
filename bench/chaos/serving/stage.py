"""A live fleet of two nodes that serve with onnxruntime, and the faults that it meets."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from typing import Final

import psutil

from bench.chaos.serving.clients import Loop
from bench.chaos.serving.model import NAME, result_file
from bench.chaos.serving.verdict import SPARED, STRUCK, Episode
from fog_common.errors import FogError, TimedOut
from fog_common.files.folder import FileFolder
from fog_common.system.ports import free_port
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import DrainNode, PushModel, ReadJob, ReadModel, ReadPush, ReadRollout, StartRollout, SteerRollout, SubmitJob
from fog_common.wire.api.rollouts import SETTLED
from foglearn.client import Client
from foglearn.files import upload
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import poll

PATIENCE_S: Final = 90.0


class Stage:
    """away_s: for how long an agent, the coordinator or the broker stays dead. shadowed: requests that a canary needs."""

    AGENTS = 2

    def __init__(self, fleet: LocalFleet, client: Client, away_s: float, shadowed: int) -> None:
        self.fleet, self.client, self._away_s = fleet, client, away_s
        self.ports = {node: free_port() for node in (STRUCK, SPARED)}
        self._policy: dict[str, float] = {"min_requests": shadowed, "max_slowdown": 1000}  # the model takes microseconds, on a machine that all share
        self._version, self._before, self._pushed, self._began = 1, 1, 0, 0.0

    def serve(self) -> None:
        for node in self.fleet.agents:
            self._start(node)
        self.fleet.wait_for_nodes(self.client, self.AGENTS, PATIENCE_S)
        self.submit(self._push().ref)
        self.wait(self._not_serving)

    def submit(self, model: str) -> None:
        self.client.ask(SubmitJob({"name": NAME, "method": {"name": "serve"}, "model": {"registry": model}}))

    def close(self) -> None:
        """End what runs beside the fleet."""

    def play(self, fault: str, strike: Callable[[], None], ends_entry: bool, loop: Loop) -> Episode:
        """FogError if the fleet does not come back, or a rollout ends otherwise than it should."""
        self._wait_for_answers(loop)
        old, self._began = self._version, time.monotonic()
        strike()
        self._wait_for_answers(loop)
        self.wait(self._not_serving)
        over = time.monotonic()
        self._wait_for_answers(loop)
        return Episode(fault, self._began, over, old, self._version, ends_entry, loop.take())

    # -- faults ----------------------------------------------------------------------------------

    def rest(self) -> None:
        time.sleep(self._away_s)

    def kill_worker(self, node: str = STRUCK) -> None:
        for pid in self.fleet.workers_of(node):
            os.kill(pid, signal.SIGKILL)

    def kill_agent(self, node: str = STRUCK) -> None:
        workers = [psutil.Process(pid) for pid in self.fleet.workers_of(node)]
        self.fleet.kill(node)
        self.rest()
        self._start(node)
        self.wait(lambda: any(map(runs, workers)) and "a worker outlives its agent")

    def kill_coordinator(self) -> None:
        self.fleet.kill("coordinator")
        self.rest()
        self.fleet.start_coordinator()

    def restart_broker(self) -> None:
        assert self.fleet.broker is not None
        self.fleet.broker.kill()
        self.rest()
        self.fleet.restart_broker()

    def drain(self, node: str = STRUCK) -> None:
        self.client.ask(DrainNode(node))
        self.wait(lambda: bool(self.fleet.workers_of(node)) and "the drained node has a worker")
        self.client.ask(DrainNode(node, undo=True))

    def roll_forward(self, meanwhile: Callable[[Stage], None] = lambda stage: None) -> None:
        self._roll_out(version := self._push())
        meanwhile(self)
        self._settle("done")
        self._before, self._version = self._version, version.number

    def roll_back(self) -> None:
        self.client.ask(SteerRollout(NAME, "rollback"))
        self._settle("rolled_back")
        self._version = self._before

    def roll_out_damaged(self) -> None:
        """A bit of the export flips on the coordinator's disk, after its check."""
        version = self._push()
        path = FileFolder.under(self.fleet.folder / "coordinator").path(version.exports["float32"].whole.digest)
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 1
        path.write_bytes(content)
        self._roll_out(version)
        self._settle("rolled_back")

    def roll_out_contrary(self) -> None:
        self._roll_out(self._push(contrary=True))
        self._settle("rolled_back")

    # -- parts -----------------------------------------------------------------------------------

    def _start(self, node: str, **options: object) -> None:
        self.fleet.start_agent(node, backend="torch", http={"port": self.ports.get(node, 0)}, **options)

    def _push(self, contrary: bool = False) -> ModelVersion:
        self._pushed += 1
        file = upload(self.client, result_file(self._pushed, contrary))
        self.client.ask(PushModel(NAME, file))
        return self.client.ask(ReadModel(poll(self.client, ReadPush(NAME, file), lambda pushed: bool(pushed.model)).model)).version

    def _roll_out(self, version: ModelVersion) -> None:
        self._began = time.monotonic()
        self.client.ask(StartRollout(NAME, version.ref, self._policy))

    def _settle(self, phase: str) -> None:
        self.wait(lambda: (rollout := self.client.ask(ReadRollout(NAME))).phase not in SETTLED and f"rollout: {rollout.line}")
        if (rollout := self.client.ask(ReadRollout(NAME))).phase != phase:
            raise FogError(f"the rollout is not {phase}: {rollout.line}")

    def _not_serving(self) -> str:
        status = self.client.ask(ReadJob(NAME))
        states = [(server.state, server.version) for server in status.serving.nodes] if status.serving else []
        return "" if states == [("answering", self._version)] * len(self.ports) else f"job: {status.line}"

    def _wait_for_answers(self, loop: Loop) -> None:
        since = time.monotonic()
        self.wait(lambda: (clients := loop.unanswered(since)) and f"clients {clients} get no answer")

    def _check(self) -> None:
        self.fleet.check()

    def wait(self, lack: Callable[[], object]) -> None:
        """lack: says what is missing, or is false."""
        until = time.monotonic() + PATIENCE_S
        while why := lack():
            self._check()
            if time.monotonic() > until:
                raise TimedOut(f"after {PATIENCE_S:g} s: {why}")
            time.sleep(0.05)


def runs(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
