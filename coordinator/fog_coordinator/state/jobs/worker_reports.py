"""What a job's workers have reported: their phases and tasks, where checkpoints are, metrics that are not numbers, and which have ended. Pure."""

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
from fog_learning.core.source_contributions import without_breakdowns

READY: Final = "ready"
REFUSED: Final = "refused"
"""Phases of a worker."""

MAX_COUNTER_GROWTH_PER_S: Final = 1e11
"""Bytes, seconds or whatever else one worker counts, in a second: more than any machine does."""


MAX_PROBLEMS: Final = 20
"""Numbers that are none, of which a job tells: a root may make up ever new names."""


def worker_of(job: Job, node: Node | None) -> WorkerState | None:
    return node.workers.get(job.id) if node is not None else None


def workers_of(job: Job, node_table: NodeTable, nodes: Iterable[str] | None = None) -> dict[str, WorkerState]:
    """Node -> the last report of the job's worker there, in order of names. nodes: None for all of the job."""
    names = sorted(job.participants() if nodes is None else nodes)
    return {name: worker for name in names if (worker := worker_of(job, node_table.get(name))) is not None}


def task_state(job: Job, assignment: Assignment, node: Node) -> TaskState | None:
    """Last reported state of the live instance of a task."""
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
    """Replace the labels of the job's Saves on a node. old: the worker's last report; None if it is unknown.

    Only of tasks that the node runs or ran, whose copy it keeps by the table, or of which it is known to hold Saves: no other could be asked for
    one, and a label that anybody made up would draw a task to a Save that is none.
    """
    job, new_labels = entry.job, _checkpoint_labels(new)
    lost_tasks = (
        _checkpoint_labels(old).keys() if old is not None else job.checkpointed_tasks.get(node, set())
    ) - new_labels.keys()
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
    job, assignment = entry.job, entry.assignments.get(task)
    if assignment is None:
        return False
    return node in (
        assignment.node,
        assignment.checkpoint_source,
        assignment.last_instance[0],
        job.replica_holders.get(task),
    ) or node in job.checkpoints.get(task, {})


def are_counters_plausible(
    now: float, entry: JobEntry, node: str, worker: WorkerState, counters: Mapping[str, float]
) -> bool:
    """Whether a worker's sums can have grown so far since they were taken last. One that jumps to where no later value counts is a lie.

    counters: of the worker, see state.counters.flat.
    """
    last_values, updated_at = entry.worker_counters.last_values(node, str(worker.incarnation))
    max_growth = MAX_COUNTER_GROWTH_PER_S * (now - (updated_at or entry.job.submitted_at) + 1.0)
    meter = entry.job.meters.get(f"{node}/{worker.incarnation}")
    sent, ideal = (meter.sent.with_control, meter.ideal_bytes) if meter is not None else (0, 0)
    growths = [value - last_values.get(name, 0.0) for name, value in counters.items() if value > max_growth]
    return max(worker.sent.with_control - sent, worker.ideal_bytes - ideal, *growths) <= max_growth


def _checkpoint_labels(worker: WorkerState) -> dict[str, tuple[int, ...]]:
    labels = {state.task: state.checkpoint_labels for state in worker.tasks}
    for replica in worker.replicas:
        labels[replica.task] = tuple(sorted({*labels.get(replica.task, ()), *replica.checkpoint_labels}))[-MAX_ITEMS:]
    return labels


def drop_non_finite_metrics(job: Job, records: Iterable[RoundRecord]) -> tuple[tuple[RoundRecord, ...], list[str]]:
    """(the records without numbers that are NaN or infinite, lines for the log). The first such number of each name becomes a problem of the job."""
    finite_records, lines = [], []
    for record in records:
        metrics = {name: value for name, value in record.numbers.items() if isfinite(value)}
        for name in sorted(
            without_breakdowns(record.numbers).keys() - metrics.keys()
        ):  # the worth of sources follows from the others
            problem = f"{name} is not a number: the model gives NaN or infinity, or its values are too large; lower train.lr, or check the model"
            if len(job.problems) < MAX_PROBLEMS and problem not in job.problems:
                job.problems.append(problem)
                lines.append(f"round {record.round}: {problem}")
        finite_records.append(record if len(metrics) == len(record.numbers) else replace(record, numbers=metrics))
    return tuple(finite_records), lines


class EndingJobs:
    """Jobs with a result whose workers have not ended yet, and whose last figures still count.

    Such a job is shown as running for a moment, so that its bytes are complete and its nodes free when it is shown as finished.
    """

    def __init__(self, max_wait_s: Callable[[int], float]) -> None:
        """at_most_s: number of workers -> longest wait for them."""
        self._max_wait_s = max_wait_s
        self._jobs: dict[str, tuple[float, set[str]]] = {}

    def __contains__(self, job: object) -> bool:
        return job in self._jobs

    def add(self, now: float, job: str, nodes: set[str]) -> None:
        if nodes:
            self._jobs[job] = (now + self._max_wait_s(len(nodes)), nodes)

    def on_heartbeat(self, node: Node) -> list[str]:
        """Ending jobs with a worker on this node; a job whose worker is gone does not wait for the node any more."""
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
