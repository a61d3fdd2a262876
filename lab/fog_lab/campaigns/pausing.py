"""An operator pauses a job while a schedule of faults runs, the journal is lost or replaced by an older one, and the job is resumed.

The seed also decides whether all nodes restart meanwhile, whether the journal is lost twice, and whether the pause outlasts the time after
which a node deletes the checkpoints of an unknown job. Beside the checks of the job's scenario:

- the job is known again once the faults are over;
- if all its nodes had stored the pause, it is paused, at its round, and sealed if it was;
- no node loses a checkpoint while it is paused.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from typing import Any, Final

from msgspec import UNSET

from fog_agent.daemon.job_cleanup import FORGET_S
from fog_common.wire.api.states import ENDED, PAUSED, RUNNING
from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation

KNOWN_S: Final = 60.0
"""After the last fault, the coordinator has so long to take the job over."""


class LostPause:
    def __init__(self, world: Simulation, job: str, schedule: Schedule, look: Callable[[], None]) -> None:
        """schedule: injected just now; the restarts of nodes are added to it. look: called every second."""
        self._world, self._job, self._faults, self._look = world, job, schedule.faults, look
        self._random, self._began = random.Random(f"paused-{world.seed}"), world.kernel.now
        self._history: dict[int, dict[str, Any]] = {}
        """Rounds that lost journals had."""
        self.violations: list[str] = []

    def run(self, limit_s: float) -> dict[str, Any]:
        """The job's last status, with the rounds of all its journals."""
        world, draw = self._world, self._random
        pause_at = draw.randint(1, world.status(self._job)["rounds"] // 2)
        self._until(lambda: self._state() == RUNNING, limit_s)
        older = copy.deepcopy(world.coordinator.rows)
        self._until(lambda: self._state() in ENDED or (self._state() == RUNNING and world.status(self._job)["round"] > pause_at), limit_s)
        if not world.coordinator.request("job.pause", job=self._job).exit_code:
            for rows in draw.choice(([{}], [{}], [older], [{}, {}])):
                self._wait(draw.choice((0.1, 2.0, 10.0)))
                if self._until(self._state, limit_s) and self._state() == PAUSED:
                    self._lose(rows)
            if draw.random() < 0.05 and self._state() == PAUSED:
                self._outlast()
        self._until(self._has_ended, limit_s)
        if not self._state():
            return {"state": "unknown", "line": "the job was not taken over", "wall_s": 0.0, "history": []}
        status = world.status(self._job)
        history = self._history | {record["round"]: record for record in status["history"]}
        return status | {"history": [history[number] for number in sorted(history)]}

    def _lose(self, rows: dict[str, dict[Any, bytes]]) -> None:
        world = self._world
        before = world.status(self._job)
        self._history |= {record["round"]: record for record in before["history"]}
        stored = all(self._stored_round(task["node"]) == before["round"] for task in before["tasks"])
        world.coordinator.kill()
        world.coordinator.rows = copy.deepcopy(rows)
        now = [Fault(0.0, "kill_coordinator", "", 2.0)]
        if self._random.random() < 0.5:
            now += [Fault(0.0, "power_loss", name, self._random.uniform(1.0, 30.0)) for name in world.nodes]
        world.inject(Schedule(now))
        self._faults += [Fault(world.kernel.now - self._began, fault.kind, fault.node, fault.seconds) for fault in now]
        over_s = max(fault.at + fault.seconds for fault in self._faults) - (world.kernel.now - self._began)
        if not stored:  # an operator in a hurry
            self._until(self._state, over_s + KNOWN_S)
        elif not self._until(lambda: self._state() == PAUSED and world.status(self._job)["round"] >= before["round"], over_s + KNOWN_S):
            self.violations.append(f"the job was paused after round {before['round']}, and is {self._state() or 'unknown'}")
        elif world.status(self._job)["sealed"] != before["sealed"]:
            self.violations.append("the job is sealed otherwise than before")

    def _stored_round(self, node: str) -> int | None:
        """The round by the table of the pause on the node's disk."""
        table = self._world.nodes[node].disk.tables.get(self._job)
        return None if table is None or table.pause is UNSET else table.pause.round

    def _outlast(self) -> None:
        world = self._world
        holders = [name for name, node in world.nodes.items() if node.disk.blobs.get(self._job)]
        world.kernel.run(world.kernel.now + FORGET_S + KNOWN_S)
        tasks = {task["node"] for task in world.status(self._job)["tasks"]}
        self.violations += [
            f"{name} has lost its checkpoints" for name in holders if name in tasks and not world.nodes[name].disk.blobs.get(self._job)
        ]

    def _has_ended(self) -> bool:
        """The operator resumes the job whenever it is paused."""
        if self._state() == PAUSED:
            self._world.coordinator.request("job.resume", job=self._job)
        return self._state() in ENDED

    def _state(self) -> str:
        """'' while no coordinator knows the job."""
        coordinator = self._world.coordinator
        known = coordinator.alive and coordinator.core is not None and self._job in coordinator.core.book
        return str(self._world.status(self._job)["state"]) if known else ""

    def _until(self, condition: Callable[[], object], limit_s: float) -> bool:
        end = self._world.kernel.now + limit_s
        while not condition():
            if self._world.kernel.now >= end:
                return False
            self._wait(1.0)
        return True

    def _wait(self, seconds: float) -> None:
        self._world.kernel.run(self._world.kernel.now + seconds)
        self._look()
