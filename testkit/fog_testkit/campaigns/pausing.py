"""Simulates an operator who pauses and resumes a job during a schedule of injected faults.

During the pause, the coordinator's journal (its database) is lost or replaced by an older one, so it has to recover the
job from what the nodes report. The seed also decides whether all nodes restart meanwhile, whether the journal is lost
twice, and whether the pause outlasts the time after which a node deletes the checkpoints of an unknown job.

In addition to the usual checks of the job (see `chaos.py`):

- the coordinator must know the job again once the faults are over;
- if all its nodes had stored the pause, the job must still be paused at the same round, and sealed (encrypted end to
  end) if it was before;
- no node may lose a checkpoint while the job is paused.
"""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from typing import Any, Final

from msgspec import UNSET

from fog_agent.daemon.job_cleanup import UNASSIGNED_RETENTION_S
from fog_common.wire.api.states import ENDED_STATES, PAUSED, RUNNING
from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation

_Journal = dict[str, dict[Any, bytes]]
TAKEOVER_LIMIT_S: Final = 60.0
"""How long after the last fault the coordinator may take to recover the job from its nodes."""


class LostPauseOperator:
    """Drives a simulated job through a pause in which the coordinator loses its journal, and collects violations."""

    def __init__(self, world: Simulation, job: str, schedule: Schedule, inspect: Callable[[], None]) -> None:
        """Prepare to pause `job`.

        `schedule` has just been injected, and the faults that the operator causes are added to it. `inspect` is called
        after each wait, usually every second.
        """
        self._world = world
        self._job = job
        self._faults = schedule.faults
        self._inspect = inspect
        self._rng = random.Random(f"paused-{world.seed}")
        self._started_at = world.kernel.now  # simulated time
        self._history: dict[int, dict[str, Any]] = {}
        """The rounds that were recorded in journals that have since been lost."""
        self.violations: list[str] = []

    def run(self, limit_s: float) -> dict[str, Any]:
        """Pause and resume the job, and return its last status with the rounds from all its journals."""
        world = self._world
        rng = self._rng
        pause_after_round = rng.randint(1, world.status(self._job)["rounds"] // 2)
        self._wait_until(lambda: self._job_state() == RUNNING, limit_s)
        older_journal = copy.deepcopy(world.coordinator.rows)  # the rows of its database

        def is_pause_due() -> bool:
            if self._job_state() in ENDED_STATES:
                return True
            return self._job_state() == RUNNING and world.status(self._job)["round"] > pause_after_round

        self._wait_until(is_pause_due, limit_s)
        if not world.coordinator.request("job.pause", job=self._job).exit_code:
            # The journal is emptied once, replaced by the older one, or emptied twice.
            journal_sequences: list[list[_Journal]] = [[{}], [{}], [older_journal], [{}, {}]]
            for journal in rng.choice(journal_sequences):
                self._wait(rng.choice((0.1, 2.0, 10.0)))
                if self._wait_until(self._job_state, limit_s) and self._job_state() == PAUSED:
                    self._replace_journal(journal)
            if rng.random() < 0.05 and self._job_state() == PAUSED:
                self._outlast_retention()
        self._wait_until(self._resume_and_check_ended, limit_s)
        if not self._job_state():
            return {"state": "unknown", "line": "the job was not taken over", "wall_s": 0.0, "history": []}
        status = world.status(self._job)
        history = self._history | {record["round"]: record for record in status["history"]}
        return status | {"history": [history[round_number] for round_number in sorted(history)]}

    def _replace_journal(self, journal: _Journal) -> None:
        """Restart the coordinator with this journal, and check that it recovers the paused job."""
        world = self._world
        status_before = world.status(self._job)
        self._history |= {record["round"]: record for record in status_before["history"]}
        all_stored_pause = all(
            self._stored_round(task["node"]) == status_before["round"] for task in status_before["tasks"]
        )
        world.coordinator.kill()
        world.coordinator.rows = copy.deepcopy(journal)
        # A fault is given by its start in seconds, its kind, its node and its duration.
        new_faults = [Fault(0.0, "kill_coordinator", "", 2.0)]
        if self._rng.random() < 0.5:
            new_faults += [Fault(0.0, "power_loss", name, self._rng.uniform(1.0, 30.0)) for name in world.nodes]
        world.inject(Schedule(new_faults))
        # In the overall schedule, the times count from its beginning.
        self._faults += [
            Fault(world.kernel.now - self._started_at, fault.kind, fault.node, fault.seconds) for fault in new_faults
        ]
        faults_left_s = max(fault.at + fault.seconds for fault in self._faults) - (world.kernel.now - self._started_at)

        def is_paused_as_before() -> bool:
            return self._job_state() == PAUSED and world.status(self._job)["round"] >= status_before["round"]

        if not all_stored_pause:  # the pause may be forgotten, so go on as soon as the job is known again
            self._wait_until(self._job_state, faults_left_s + TAKEOVER_LIMIT_S)
        elif not self._wait_until(is_paused_as_before, faults_left_s + TAKEOVER_LIMIT_S):
            self.violations.append(
                f"the job was paused after round {status_before['round']}, and is {self._job_state() or 'unknown'}"
            )
        elif world.status(self._job)["sealed"] != status_before["sealed"]:
            self.violations.append("the job is sealed otherwise than before")

    def _stored_round(self, node: str) -> int | None:
        """Return the round at which the job is paused according to the node's disk, or None."""
        stored_job = self._world.nodes[node].disk.tables.get(self._job)
        return None if stored_job is None or stored_job.pause is UNSET else stored_job.pause.round

    def _outlast_retention(self) -> None:
        """Stay paused for longer than nodes keep an unknown job's files, and check that the checkpoints survive."""
        world = self._world
        # A node's `blobs` are the contents of its checkpoints, by job.
        holders = [name for name, node in world.nodes.items() if node.disk.blobs.get(self._job)]
        world.kernel.run(world.kernel.now + UNASSIGNED_RETENTION_S + TAKEOVER_LIMIT_S)
        task_nodes = {task["node"] for task in world.status(self._job)["tasks"]}
        self.violations += [
            f"{name} has lost its checkpoints"
            for name in holders
            if name in task_nodes and not world.nodes[name].disk.blobs.get(self._job)
        ]

    def _resume_and_check_ended(self) -> bool:
        """Resume the job if it is paused, and return whether it has ended."""
        if self._job_state() == PAUSED:
            self._world.coordinator.request("job.resume", job=self._job)
        return self._job_state() in ENDED_STATES

    def _job_state(self) -> str:
        """Return the job's state, or '' while the coordinator is down or does not know the job."""
        coordinator = self._world.coordinator
        # `core` is the state of the coordinator's process.
        is_known = coordinator.alive and coordinator.core is not None and self._job in coordinator.core.job_table
        return str(self._world.status(self._job)["state"]) if is_known else ""

    def _wait_until(self, condition: Callable[[], object], limit_s: float) -> bool:
        end = self._world.kernel.now + limit_s
        while not condition():
            if self._world.kernel.now >= end:
                return False
            self._wait(1.0)
        return True

    def _wait(self, seconds: float) -> None:
        self._world.kernel.run(self._world.kernel.now + seconds)
        self._inspect()
