"""The worker that runs a task now, and the time for a task with data to finish on a node that leaves. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.states import OFFLINE
from fog_common.wire.control.messages import TaskState, WorkerState
from fog_common.wire.text import printable
from fog_coordinator.preflight.consistency import late_worker_problem
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, task_state, worker_of
from fog_coordinator.state.nodes.node import STOPPED, Node
from fog_coordinator.state.nodes.outages import MAX_STALLED_CONNECTIONS
from fog_coordinator.state.timeouts import Rules

MAX_RETURN_WAIT_S: Final = 120.0
"""Longest wait for a worker that starts slowly, and the wait for a node that went amid a slow transfer."""
MAX_OUTAGE_WAIT_S: Final = 600.0


def _live_incarnation(job: Job, assignment: Assignment, node: Node | None) -> int:
    """Incarnation of the worker that runs this task now; 0 if no worker does."""
    if node is None or node.state == OFFLINE:
        return 0
    if node.awaits_heartbeat:  # a node without a heartbeat yet counts as running its tasks
        return assignment.incarnation
    worker = node.workers.get(job.id)
    is_running = (
        worker is not None
        and worker.phase == READY
        and not job.is_stale(node.node, worker.incarnation)
        and not late_worker_problem(job, worker)
    )
    if (
        worker is None
        or not is_running
        or (not assignment.movable and (assignment.node == job.overspending_node or _has_failed(assignment, worker)))
    ):
        return 0
    return worker.incarnation


def _has_failed(assignment: Assignment, worker: WorkerState) -> bool:
    return any(
        state.finished
        and state.reason
        and (state.task, state.since_view) == (assignment.task, assignment.live_since_view)
        for state in worker.tasks
    )


def incarnation_with_grace(now: float, job: Job, assignment: Assignment, node: Node | None, rules: Rules) -> int:
    """As _live_incarnation, but a task with data keeps its incarnation for `return_s` after its node or worker is gone.

    Such a task may have an update that no other task has. A new instance counts at once; a node that leaves in order keeps its task
    until the round is finished.
    """
    if (
        node is None and job.serves and assignment.slot < 0
    ):  # a helper that is not heard yet after a lost journal; its seat goes if it stays so
        return assignment.incarnation
    incarnation = _live_incarnation(job, assignment, node)
    if node is not None and incarnation != assignment.incarnation and node.is_flapping(now):
        incarnation = 0
    if node is not None and node.revoked:
        assignment.gone_since = None
        return 0
    if node is not None and node.leaving and not assignment.movable:
        assignment.gone_since = None
        return incarnation if is_finishing_round(now, job, assignment, node, rules) else 0
    if assignment.movable or not assignment.incarnation or node is None or (incarnation and not node.awaits_heartbeat):
        assignment.gone_since = None
        return incarnation
    if incarnation and assignment.gone_since is None:
        return incarnation  # a node without a heartbeat yet counts as running its tasks
    if assignment.gone_since is None:
        assignment.gone_since = min(now, node.gone_at) if node.state == OFFLINE else now
    if now < grace_deadline(job, assignment, node, assignment.gone_since, rules):
        return assignment.incarnation
    assignment.gone_since = None
    return 0


def not_live_reason(now: float, job: Job, assignment: Assignment, node: Node | None) -> str:
    """Why `incarnation_with_grace` gives a task no worker on its node, for a person."""
    if node is None:
        return "the node was removed"
    if node.state == OFFLINE:
        return node.reason
    if node.leaving:
        return STOPPED if node.said_goodbye else "the node is drained"
    worker = node.workers.get(job.id)
    if node.awaits_heartbeat or worker is None:
        return "its agent restarted"
    if assignment.node == job.overspending_node and not assignment.movable:
        return "the node's reports alone used up a budget"
    if _has_failed(assignment, worker):
        return "the task has failed"
    if worker.phase != READY and worker.problems:
        return printable(
            f"its worker {'ended' if worker.phase == 'exited' else 'cannot run'}: {'; '.join(worker.problems)}", 300
        )
    if node.is_flapping(now):
        return "its worker restarts too often"
    return printable(late_worker_problem(job, worker) or "its worker restarts", 300)


def runs_last_instance(job: Job, assignment: Assignment, node: Node | None) -> bool:
    """Whether the node's worker runs the task's last instance, of which the coordinator has lost the incarnation."""
    worker = node.workers.get(job.id) if node is not None else None
    return (
        worker is not None
        and assignment.has_run
        and not assignment.last_instance[0]
        and any(
            (state.task, state.since_view) == (assignment.task, assignment.live_since_view) for state in worker.tasks
        )
    )


def grace_deadline(job: Job, assignment: Assignment, node: Node, gone_since: float, rules: Rules) -> float:
    """Time at which a task with data that is gone ceases to count as live.

    The wait is twice the time that the last worker of the job took to start there, because torch takes longer on a machine that is busy with
    its return; at least `return_s`, at most MAX_RETURN_WAIT_S. A node behind a bad link gets longer.
    """
    start_s = job.worker_start_s.get(assignment.node, 0.0)
    return gone_since + max(rules.return_s, min(2 * start_s, MAX_RETURN_WAIT_S), _outage_wait_s(job, node, rules))


def _outage_wait_s(job: Job, node: Node, rules: Rules) -> float:
    """Return the wait for a node whose link has probably broken: it went amid a slow transfer, or its link has broken lately. Otherwise 0.

    If rounds went on without such a node at each outage, none of its updates might ever count.
    """
    link = node.link
    if (
        link is None
        or not node.awaits_heartbeat
        or node.stopped
        or node.outages.stalled_connections >= MAX_STALLED_CONNECTIONS
    ):
        return 0.0
    wait_s = MAX_RETURN_WAIT_S if any(transfer.job == job.id for transfer in link.transfers) else 0.0
    if link.recent_outage_s is not None and node.outages.node_at_fault:
        wait_s = max(wait_s, min(1.5 * link.recent_outage_s + rules.offline_after_s, MAX_OUTAGE_WAIT_S))
    return wait_s


def drain_deadline(node: Node, rules: Rules) -> float:
    """Time at which a task with data must have left a draining node."""
    return node.leaving_since + rules.finish_s


def is_finishing_round(now: float, job: Job, assignment: Assignment, node: Node | None, rules: Rules) -> bool:
    """Whether a live task with data on a draining node is still in the round in which the drain began, and its update would be lost.

    The task has finished once a later report shows another round, or no computing, saving or sending.
    """
    state = _draining_task_state(job, assignment, node)
    if node is None or state is None or now >= drain_deadline(node, rules):
        return False
    return assignment.drain_round is None or (state.busy and state.round == assignment.drain_round)


def round_at_drain(job: Job, assignment: Assignment, node: Node | None) -> int | None:
    """Round of a live task with data when its node began to drain; None if the node does not drain, or the round is not reported yet."""
    worker, state = worker_of(job, node), _draining_task_state(job, assignment, node)
    if node is None or worker is None or state is None:
        return None
    if assignment.drain_round is None and node.last_heartbeat_at - worker.age_s >= node.leaving_since:
        return state.round
    return assignment.drain_round


def _draining_task_state(job: Job, assignment: Assignment, node: Node | None) -> TaskState | None:
    """Last report of a live task with data, if its node drains; otherwise None. A task that serves has no round to finish."""
    if (
        job.serves
        or node is None
        or not node.online
        or not node.leaving
        or assignment.movable
        or not assignment.incarnation
    ):
        return None
    return task_state(job, assignment, node)
