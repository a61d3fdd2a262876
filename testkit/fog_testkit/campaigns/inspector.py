"""Observes a simulated job while a schedule of injected faults runs, and describes the outcome of that run.

It looks into the coordinator and into each node's host, the runtime that executes the state machines of a job's tasks
and holds their blobs (stored tensors). A task is one participant of the job. It is named after its role, and a trainer
also after its slot, the number of its part of the training data: `server`, `trainer-3`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from msgspec import Struct

from fog_common.runtime.checkpoints.record import CheckpointRecord, decoder_of
from fog_common.runtime.machine import Machine
from fog_common.wire.control.messages import Placement
from fog_learning.core.registry import method_of
from fog_sim.faults import Fault
from fog_sim.world import Simulation
from fog_testkit.host_invariants import violated_invariants

MAX_BACKLOG: Final = 128
"""The most messages and events that may wait in one host."""
HOST_TRACE_LINES: Final = 20
"""How many of each host's recent events the debug trace shows."""
COORDINATOR_TRACE_LINES: Final = 60
"""How many lines of the job's log the debug trace shows."""


class ScheduleOutcome(Struct, frozen=True):
    """The result of running one schedule. `state` and `line` are the job's final state and status line."""

    seed: int
    scenario: str
    faults: tuple[Fault, ...]
    state: str
    line: str
    wall_s: float
    """The job's duration in virtual seconds."""
    whole: bool
    """Whether every round counted the update of every slot, or with client sampling, of every sampled slot."""
    violations: tuple[str, ...]
    story: tuple[str, ...] = ()
    """The debug trace, with the last events of the coordinator and the hosts. It is empty without a violation."""
    requests: tuple[int, int] = (0, 0)
    """For a serving job, the numbers of requests sent and answered."""
    new_trees: int = 0
    """How often the coordinator has regrouped the job's aggregation tree."""


class Inspector:
    """Watches a running job through the simulation's callbacks and through periodic calls of `inspect`.

    It records when each update became durable, which rounds were reported as closed and whether they changed later,
    whether a host held too much, and which invariants were broken.
    """

    def __init__(self, world: Simulation, job: str, max_bytes: int) -> None:
        self.world = world
        self.job = job
        self.max_bytes = max_bytes
        self.reported_rounds: dict[int, tuple[int, int]] = {}  # round -> (updates, examples)
        self.changed_rounds: dict[int, str] = {}
        self.durable_at: dict[tuple[int, int], float] = {}  # (slot, round) -> virtual seconds
        self.host_violations: dict[str, str] = {}
        self.coordinator_violations: dict[str, str] = {}  # violation -> its text with the time
        self.marked_gone_at: dict[str, list[float]] = {}
        """For each task, the times at which a placement table listed it as gone. Kept only if the nodes move."""
        self.started_at: dict[str, dict[int, float]] = {}
        """For each task, when a placement table first listed each of its incarnations. Kept only if the nodes move."""
        self.closed_at: dict[int, list[float]] = {0: [0.0]}
        """For each round, the times at which the server checkpointed it."""
        self.trees: set[object] = set()
        """The aggregation trees that the job has had. Kept only if the nodes move."""
        self.all_live = True
        """Whether all tasks but the root (the top server) were live in every placement table of the running job."""
        self.on_machine: Callable[[str, Machine, Mapping[str, memoryview]], None] | None = None
        """Called with (task, its state machine, blobs on that disk) for each checkpoint that is not a replica."""
        world.on_checkpoint = self.on_checkpoint
        for node in world.nodes.values():
            node.on_table = self.on_placement

    def on_placement(self, placement: Placement) -> None:
        """Record a placement table that a node has received. It says where each task runs, and whether it is live."""
        if any(peer.live for peer in placement.tasks):
            self.all_live &= all(peer.live for peer in placement.tasks if peer.task != placement.root)
            self._record_gone_tasks(placement)

    def _record_gone_tasks(self, placement: Placement) -> None:
        if self.world.links.mobility is not None and any(peer.live for peer in placement.tasks):
            self.trees.add(placement.tree)
            for peer in placement.tasks:
                if not peer.live:
                    self.marked_gone_at.setdefault(peer.task, []).append(self.world.kernel.now)
                else:
                    self.started_at.setdefault(peer.task, {}).setdefault(peer.incarnation, self.world.kernel.now)

    def missing_update_violations(self, history: Iterable[Mapping[str, Any]], by_consensus: bool = False) -> list[str]:
        """Report updates that a round lacks, although their trainer was never listed as gone while it was open.

        With `by_consensus`, a restart counts as being gone. The cluster then repeats its consensus without waiting for
        that trainer, even if it is back too soon to be listed as gone.
        """
        return [
            f"round {record['round']} lacks slot {slot}, whose trainer was live"
            for record in history
            for slot in record["absent"]
            if not self._was_gone_during(f"trainer-{slot}", record["round"], by_consensus)
        ]

    def _was_gone_during(self, task: str, round_number: int, count_restarts: bool) -> bool:
        """Whether the task was gone while the round was open, or in the second before."""
        restarted_at = sorted(self.started_at.get(task, {}).values())[1:] if count_restarts else []
        return any(
            min(self.closed_at[round_number - 1]) - 1.0 <= gone_at <= max(self.closed_at[round_number])
            for gone_at in (*self.marked_gone_at.get(task, ()), *restarted_at)
        )

    def on_checkpoint(self, node: str, record: CheckpointRecord, replica: bool) -> None:
        """Record a checkpoint that has reached a node's disk.

        `record.label` is the checkpoint's round. A replica is a copy of another node's checkpoint.
        """
        role, _, slot = record.task.partition("-")
        if role == "trainer" and not replica and record.label > 0:
            self.durable_at.setdefault((int(slot), record.label), self.world.kernel.now)
        if role == "server" and not replica:
            self.closed_at.setdefault(record.label, []).append(self.world.kernel.now)
        if self.on_machine is not None and not replica and record.machine:
            sim_node = self.world.nodes[node]
            assigned_job = sim_node.workers[self.job].core.desired
            assert assigned_job is not None
            # The job's learning method says which class of state machine each role has.
            roles = method_of(self.world.prepare_backend(assigned_job).job).roles
            machine_type = next(role_spec.machine for role_spec in roles if role_spec.name == record.role)
            self.on_machine(record.task, decoder_of(machine_type).decode(record.machine), sim_node.disk.blobs[self.job])

    def inspect(self) -> None:
        """Check the coordinator and all hosts. A `core` is the I/O-free logic of the coordinator or of a worker."""
        core = self.world.coordinator.core
        for violation in core.validate_state() if core is not None else ():
            self.coordinator_violations.setdefault(
                violation, f"coordinator at {self.world.kernel.now:.1f} s: {violation}"
            )
        rounds = core.job_table[self.job].history.rounds if core is not None and self.job in core.job_table else {}
        for round_number, closed_round in rounds.items():
            counts = (closed_round.record.updates, closed_round.record.examples)
            if self.reported_rounds.setdefault(round_number, counts) != counts:
                self.changed_rounds[round_number] = (
                    f"round {round_number} was shown with (updates, "
                    f"examples) {self.reported_rounds[round_number]}, then with {counts}"
                )
        for node in self.world.nodes.values():
            for worker in node.workers.values():
                if worker.core.host is None:
                    continue
                host = worker.core.host
                self._record_gone_tasks(host.table.placement)
                blob_bytes = host.refs.blobs.size_bytes
                backlog = host.backlog
                for violation in violated_invariants(host):
                    self.host_violations[violation] = f"{node.name}: {violation}"
                if blob_bytes > self.max_bytes or backlog > MAX_BACKLOG:
                    self.host_violations[node.name] = (
                        f"{node.name} holds {blob_bytes} B of blobs, {backlog} messages and events"
                    )

    def debug_trace(self) -> tuple[str, ...]:
        core = self.world.coordinator.core
        coordinator_lines = []
        if core is not None and self.job in core.job_table:
            log = list(core.job_table[self.job].log.lines)[-COORDINATOR_TRACE_LINES:]
            coordinator_lines = [f"{line.logged_at:12.3f}  {line.text}" for line in log]
        hosts = [
            (node.name, worker.core.host) for node in self.world.nodes.values() for worker in node.workers.values()
        ]
        host_lines = [
            f"{name} {line}"
            for name, host in hosts
            if host is not None
            for line in list(host.recent_events())[-HOST_TRACE_LINES:]
        ]
        return (*(f"coordinator {line}" for line in coordinator_lines), *host_lines)
