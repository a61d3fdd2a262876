"""Reads and checks what a job's workers report to the coordinator: tasks, checkpoints, counters and metrics.

A task's *live instance* is its current run, identified by that incarnation and by the view in which it began. A
checkpoint's *label* is the number by which a task's checkpoints are ordered. A `JobEntry` is a job together with its
history and counters, and a round's metrics are in `RoundRecord.numbers`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from math import isfinite
from typing import Final

from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.control.messages import TaskState, WorkerState
from fog_common.wire.types import MAX_ITEMS
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.core.evaluation.source_contributions import without_breakdowns

READY: Final = "ready"
REFUSED: Final = "refused"
"""`READY` and `REFUSED` are two of the phases that a worker reports."""

MAX_COUNTER_GROWTH_PER_S: Final = 1e11
"""A bound on how fast any counter of a worker can grow. No machine counts this many bytes or seconds a second."""


MAX_PROBLEMS: Final = 20
"""The most problems that a job lists for non-finite metrics, since a node could invent ever new names."""


def worker_of(job: Job, node: Node | None) -> WorkerState | None:
    return node.workers.get(job.id) if node is not None else None


def workers_of(job: Job, node_table: NodeTable, nodes: Iterable[str] | None = None) -> dict[str, WorkerState]:
    """Return the last report of the job's worker on each of `nodes`, in order of name.

    None means the nodes that the job occupies, so that a spare has no say in what the job begins with.
    """
    names = sorted(job.occupied_nodes() if nodes is None else nodes)
    return {name: worker for name in names if (worker := worker_of(job, node_table.get(name))) is not None}


def replace_workers(job: Job, node_table: NodeTable, nodes: Iterable[str] | None = None) -> None:
    """Mark the present workers as stale, so that their nodes start new ones. `nodes` is as for `workers_of`."""
    job.stale_incarnations = {name: worker.incarnation for name, worker in workers_of(job, node_table, nodes).items()}


def task_state(job: Job, assignment: Assignment, node: Node) -> TaskState | None:
    """Return the last reported state of a task's live instance, if there is one."""
    worker = worker_of(job, node)
    if worker is None or worker.incarnation != assignment.incarnation:
        return None
    return next(
        (
            state
            for state in worker.tasks
            if state.task == assignment.task and state.since_view == assignment.live_since_view
        ),
        None,
    )


def record_checkpoints(entry: JobEntry, node: str, old: WorkerState | None, new: WorkerState) -> None:
    """Record which of the job's checkpoints a node has. `old` is the worker's previous report, if it is known.

    A node is believed only about tasks that it runs or ran, whose replicas it is assigned to hold, or whose checkpoints
    it is known to have. An invented label could otherwise lure a task to a checkpoint that does not exist.
    """
    job = entry.job
    new_labels = _checkpoint_labels(new)
    old_tasks = _checkpoint_labels(old).keys() if old is not None else job.checkpointed_tasks.get(node, set())
    lost_tasks = old_tasks - new_labels.keys()
    for task in sorted(lost_tasks):
        job.checkpoints.get(task, {}).pop(node, None)
    for task, labels in new_labels.items():
        labels_by_node = job.checkpoints.get(task, {})
        if not labels:
            labels_by_node.pop(node, None)
        elif labels_by_node.get(node) != labels and _may_hold_checkpoint(entry, node, task):
            job.checkpoints.setdefault(task, {})[node] = labels
            job.checkpointed_tasks.setdefault(node, set()).add(task)


def _may_hold_checkpoint(entry: JobEntry, node: str, task: str) -> bool:
    job = entry.job
    assignment = job.assignment_of(task)
    if assignment is None:
        return False
    last_node, _ = assignment.last_instance
    # `checkpoint_source` is the node from which a task that has moved fetches its checkpoint.
    expected_holders = (assignment.node, assignment.checkpoint_source, last_node, job.replica_holders.get(task))
    return node in expected_holders or node in job.checkpoints.get(task, {})


def are_counters_plausible(
    now: float, entry: JobEntry, node: str, worker: WorkerState, counters: Mapping[str, float]
) -> bool:
    """Whether a worker's counters can have grown this much since its last report.

    Counters never decrease, so one false jump would hide all later values. `counters` is the result of
    `state.counters.flatten_counters`.
    """
    last_values, updated_at = entry.worker_counters.last_values(node, str(worker.incarnation))
    # The extra second allows growth between two reports that arrive at the same time.
    max_growth = MAX_COUNTER_GROWTH_PER_S * (now - (updated_at or entry.job.submitted_at) + 1.0)
    last_bytes = entry.job.meters.get(f"{node}/{worker.incarnation}")
    # Ideal bytes are those of the tensors alone, without headers and retransmissions.
    sent, ideal = (
        (last_bytes.sent.payload_and_control_bytes, last_bytes.ideal_bytes) if last_bytes is not None else (0, 0)
    )
    growths = [value - last_values.get(name, 0.0) for name, value in counters.items() if value > max_growth]
    return max(worker.sent.payload_and_control_bytes - sent, worker.ideal_bytes - ideal, *growths) <= max_growth


def _checkpoint_labels(worker: WorkerState) -> dict[str, tuple[int, ...]]:
    """Return the labels of each task's checkpoints on the worker's node, including replicas for other nodes."""
    labels = {state.task: state.checkpoint_labels for state in worker.tasks}
    for replica in worker.replicas:
        labels[replica.task] = tuple(sorted({*labels.get(replica.task, ()), *replica.checkpoint_labels}))[-MAX_ITEMS:]
    return labels


def drop_non_finite_metrics(job: Job, records: Iterable[RoundRecord]) -> tuple[tuple[RoundRecord, ...], list[str]]:
    """Return the records without their NaN and infinite metrics, and lines for the job's log.

    The first such value of each metric is also added to the job's problems.
    """
    finite_records = []
    lines = []
    for record in records:
        metrics = {name: value for name, value in record.numbers.items() if isfinite(value)}
        # Breakdowns (a metric's values for single nodes' data) follow from the other metrics, so they get no line.
        for name in sorted(without_breakdowns(record.numbers).keys() - metrics.keys()):
            problem = (
                f"{name} is not a number: the model gives NaN or infinity, or its values are too large; "
                "lower train.lr, or check the model"
            )
            if len(job.problems) < MAX_PROBLEMS and problem not in job.problems:
                job.problems.append(problem)
                lines.append(f"round {record.round}: {problem}")
        finite_records.append(record if len(metrics) == len(record.numbers) else replace(record, numbers=metrics))
    return tuple(finite_records), lines


class EndingJobs:
    """Jobs that have a result, but whose workers have not ended yet and may still report usage.

    These jobs are shown as running for a moment longer, so that their byte counts are complete and their nodes are free
    by the time they are shown as finished.
    """

    def __init__(self, max_wait_s: Callable[[int], float]) -> None:
        """Start empty. `max_wait_s` returns the longest wait for a given number of workers."""
        self._max_wait_s = max_wait_s
        self._jobs: dict[str, tuple[float, set[str]]] = {}
        """For each job, the deadline of the wait and the nodes whose workers have not ended."""

    def __contains__(self, job: object) -> bool:
        return job in self._jobs

    def add(self, now: float, job: str, nodes: set[str]) -> None:
        if nodes:
            self._jobs[job] = (now + self._max_wait_s(len(nodes)), nodes)

    def on_heartbeat(self, node: Node) -> list[str]:
        """Return the ending jobs with a worker on this node. The others stop waiting for the node."""
        ending = [job for job, (_, nodes) in self._jobs.items() if node.node in nodes]
        for job in ending:
            if job not in node.workers:
                self.on_worker_ended(job, node.node)
        return [job for job in ending if job in node.workers]

    def on_worker_ended(self, job: str, node: str) -> None:
        _, nodes = self._jobs[job]
        nodes.discard(node)
        if not nodes:
            del self._jobs[job]

    def drop_overdue(self, now: float) -> None:
        self._jobs = {job: (deadline, nodes) for job, (deadline, nodes) in self._jobs.items() if now < deadline}

    def awaited_nodes(self, job: str) -> tuple[str, ...]:
        return tuple(sorted(self._jobs[job][1])) if job in self._jobs else ()

    def deadline(self, job: str) -> float | None:
        return self._jobs[job][0] if job in self._jobs else None

    def next_timer(self) -> float | None:
        return min((deadline for deadline, _ in self._jobs.values()), default=None)
