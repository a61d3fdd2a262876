"""A live fleet of two nodes that serve with onnxruntime, its eight clients, and the faults that it meets."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

import psutil

from bench.chaos.serving.clients import Ask, Loop, over_broker, over_http
from bench.chaos.serving.model import NAME, result_file
from bench.chaos.serving.verdict import SPARED, STRUCK, Episode
from fog_common.errors import FogError, TimedOut
from fog_common.files.folder import FileFolder
from fog_common.program.ports import free_port
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.rollouts import SETTLED
from fog_common.wire.api.verbs import DrainNode, PushModel, ReadJob, ReadModel, ReadPush, ReadRollout, StartRollout, SteerRollout, SubmitJob
from fogctl.client import Client
from fogctl.files import upload
from fogctl.fleet.local_fleet import LocalFleet
from fogctl.following import poll
from fogctl.inference import InferenceClient

PATIENCE_S: Final = 90.0


class Stage:
    """away_s: for how long an agent, the coordinator or the broker stays dead. shadowed: requests that a canary needs."""

    def __init__(self, fleet: LocalFleet, client: Client, away_s: float, shadowed: int) -> None:
        self.fleet, self.client, self._away_s = fleet, client, away_s
        self.ports = {node: free_port() for node in (STRUCK, SPARED)}
        self._policy = {"min_requests": shadowed, "max_slowdown": 1000}  # the model takes microseconds, on a machine that all share
        self._version, self._before, self._pushed, self._began = 1, 1, 0, 0.0

    def serve(self) -> None:
        for node in self.ports:
            self._start(node)
        self.fleet.wait_for_nodes(self.client, len(self.ports), PATIENCE_S)
        self.client.ask(SubmitJob({"name": NAME, "method": {"name": "serve"}, "model": {"registry": self._push().ref}}))
        self._wait(self._not_serving)

    def play(self, fault: str, loop: Loop) -> Episode:
        """FogError if the fleet does not come back, or a rollout ends otherwise than it should."""
        strike, ends_entry = FAULTS[fault]
        self._wait_for_answers(loop)
        old, self._began = self._version, time.monotonic()
        strike(self)
        self._wait_for_answers(loop)
        self._wait(self._not_serving)
        over = time.monotonic()
        self._wait_for_answers(loop)
        return Episode(fault, self._began, over, old, self._version, ends_entry, loop.take())

    # -- faults ----------------------------------------------------------------------------------

    def rest(self) -> None:
        time.sleep(self._away_s)

    def kill_worker(self) -> None:
        for pid in self.fleet.workers_of(STRUCK):
            os.kill(pid, signal.SIGKILL)

    def kill_agent(self) -> None:
        workers = [psutil.Process(pid) for pid in self.fleet.workers_of(STRUCK)]
        self.fleet.kill(STRUCK)
        self.rest()
        self._start(STRUCK)
        self._wait(lambda: any(map(_runs, workers)) and "a worker outlives its agent")

    def kill_coordinator(self) -> None:
        self.fleet.kill("coordinator")
        self.rest()
        self.fleet.start_coordinator()

    def restart_broker(self) -> None:
        assert self.fleet.broker is not None
        self.fleet.broker.kill()
        self.rest()
        self.fleet.restart_broker()

    def drain(self) -> None:
        self.client.ask(DrainNode(STRUCK))
        self._wait(lambda: bool(self.fleet.workers_of(STRUCK)) and "the drained node has a worker")
        self.client.ask(DrainNode(STRUCK, undo=True))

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

    def _start(self, node: str) -> None:
        self.fleet.start_agent(node, backend="torch", http={"port": self.ports[node]})

    def _push(self, contrary: bool = False) -> ModelVersion:
        self._pushed += 1
        file = upload(self.client, result_file(self._pushed, contrary))
        self.client.ask(PushModel(NAME, file))
        return self.client.ask(ReadModel(poll(self.client, ReadPush(NAME, file), lambda pushed: bool(pushed.model)).model)).version

    def _roll_out(self, version: ModelVersion) -> None:
        self._began = time.monotonic()
        self.client.ask(StartRollout(NAME, version.ref, self._policy))

    def _settle(self, phase: str) -> None:
        self._wait(lambda: (rollout := self.client.ask(ReadRollout(NAME))).phase not in SETTLED and f"rollout: {rollout.line}")
        if (rollout := self.client.ask(ReadRollout(NAME))).phase != phase:
            raise FogError(f"the rollout is not {phase}: {rollout.line}")

    def _not_serving(self) -> str:
        status = self.client.ask(ReadJob(NAME))
        states = [(server.state, server.version) for server in status.serving.nodes] if status.serving else []
        return "" if states == [("answering", self._version)] * len(self.ports) else f"job: {status.line}"

    def _wait_for_answers(self, loop: Loop) -> None:
        since = time.monotonic()
        self._wait(lambda: (clients := loop.unanswered(since)) and f"clients {clients} get no answer")

    def _wait(self, lack: Callable[[], object]) -> None:
        """lack: says what is missing, or is false."""
        until = time.monotonic() + PATIENCE_S
        while why := lack():
            self.fleet.check()
            if time.monotonic() > until:
                raise TimedOut(f"after {PATIENCE_S:g} s: {why}")
            time.sleep(0.05)


FAULTS: Final[dict[str, tuple[Callable[[Stage], None], bool]]] = {
    "none": (Stage.rest, False),
    "worker killed": (Stage.kill_worker, True),
    "agent killed": (Stage.kill_agent, True),
    "coordinator killed": (Stage.kill_coordinator, False),
    "broker killed": (Stage.restart_broker, False),
    "drain and undo": (Stage.drain, True),
    "rollout": (Stage.roll_forward, False),
    "rollback": (Stage.roll_back, False),
    "rollout of a damaged file": (Stage.roll_out_damaged, False),
    "rollout of wrong weights": (Stage.roll_out_contrary, False),
    "coordinator killed in a rollout": (partial(Stage.roll_forward, meanwhile=Stage.kill_coordinator), False),
}
"""Name -> (what happens, Episode.ends_entry)."""


def _runs(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def episodes(folder: Path, faults: Iterable[str], away_s: float = 2.5, shadowed: int = 200, pause_s: float = 0.0) -> Iterator[Episode]:
    """Play the faults in turn on one new fleet. Arguments and errors as of Stage and Loop."""
    with contextlib.ExitStack() as stack:
        # the stand-in only spares the fleet a spawner with torch; the agents get the real backend
        fleet = stack.enter_context(LocalFleet(folder, 2, broker="mosquitto", backend="standin", start_agents=False, log_level="INFO"))
        stage = Stage(fleet, stack.enter_context(fleet.client(PATIENCE_S)), away_s, shadowed)
        stage.serve()
        clients: list[Ask] = []
        roaming = []
        for _ in range(2):  # in the order of WAYS
            for node, port in stage.ports.items():
                clients.append(partial(over_http, stack.enter_context(contextlib.closing(HTTPConnection("127.0.0.1", port, PATIENCE_S / 3))), node))
            for node in (STRUCK, ""):
                opened = cache(partial(InferenceClient, stack.enter_context(fleet.client(PATIENCE_S)), NAME, node=node))
                opened()
                clients.append(partial(over_broker, opened))
                roaming += [] if node else [opened]
        loop = stack.enter_context(Loop(clients, pause_s))
        for fault in faults:
            for opened in roaming:  # or they would still avoid the node of the last fault, and not meet this one
                opened.cache_clear()
            yield stage.play(fault, loop)
