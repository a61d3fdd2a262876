"""Decides whether the coordinator counts a job's task as live, so that rounds wait for it.

A task with training data gets time to return after an outage, or to finish its round when its node *drains* (leaves in
an orderly way). A *movable* task, one without data, gets neither.

An assignment holds the incarnation that runs the task, or 0 if the task is not live. An *instance* of a task is its run
in one incarnation on one node. It is identified by the view in which it went live. This module does no I/O.
"""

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
"""The wait for a node that vanished during a slow transfer."""
MAX_OUTAGE_WAIT_S: Final = 600.0
"""The longest wait for a node whose link has recently had outages."""
MAX_REASON_CHARS: Final = 300


def _live_incarnation(job: Job, assignment: Assignment, node: Node | None) -> int:
    """Return the incarnation of the worker that runs this task now, or 0 if none does."""
    if node is None or node.state == OFFLINE:
        return 0
    if node.awaits_heartbeat:  # a node without a heartbeat yet counts as running its tasks
        return assignment.incarnation
    worker = node.workers.get(job.id)
    if worker is None or worker.phase != READY:
        return 0
    # A stale worker is one that must be restarted. A worker that joined late has a problem if its files, such as its
    # data or initial weights, do not match those with which the job began.
    if job.is_stale(node.node, worker.incarnation) or late_worker_problem(job, node, worker):
        return 0
    # A task with data drops out if it has failed, or if its node alone has used up one of the job's budgets.
    if not assignment.movable and (assignment.node == job.overspending_node or _has_failed(assignment, worker)):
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
    """Return the incarnation under which the task counts as live, or 0, and update `assignment.gone_since`.

    A task with data may hold an update that no other task has, so it keeps its incarnation until `grace_deadline` after
    its node or worker is gone. A new instance counts at once. A draining node keeps its task until the round is
    finished.
    """
    # After the coordinator has lost its database, a node that computes part of a served model (a task without a data
    # slot) may not have reported yet. Its assignment is dropped if it stays silent.
    if node is None and job.serves and assignment.slot < 0:
        return assignment.incarnation
    incarnation = _live_incarnation(job, assignment, node)
    # A flapping node has restarted its tasks so often that a new instance must wait.
    if node is not None and incarnation != assignment.incarnation and node.is_flapping(now):
        incarnation = 0
    gone_since, assignment.gone_since = assignment.gone_since, None
    if node is not None and node.revoked:
        return 0
    if node is not None and node.leaving and not assignment.movable:
        is_handing_over = job.serving is not None and node.node in job.serving.machines.handing_over
        return incarnation if is_handing_over or is_finishing_round(now, job, assignment, node, rules) else 0
    if assignment.movable or not assignment.incarnation or node is None or (incarnation and not node.awaits_heartbeat):
        return incarnation
    if gone_since is None:
        if incarnation:
            return incarnation  # a node without a heartbeat yet counts as running its tasks
        gone_since = min(now, node.gone_at) if node.state == OFFLINE else now
    if now >= grace_deadline(job, assignment, node, gone_since, rules):
        return 0
    assignment.gone_since = gone_since
    return assignment.incarnation


def not_live_reason(now: float, job: Job, assignment: Assignment, node: Node | None) -> str:
    """Return why `incarnation_with_grace` finds no worker for the task, as text for a user."""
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
        outcome = "ended" if worker.phase == "exited" else "cannot run"
        return printable(f"its worker {outcome}: {'; '.join(worker.problems)}", MAX_REASON_CHARS)
    if node.is_flapping(now):
        return "its worker restarts too often"
    return printable(late_worker_problem(job, node, worker) or "its worker restarts", MAX_REASON_CHARS)


def runs_last_instance(job: Job, assignment: Assignment, node: Node | None) -> bool:
    """Whether the node's worker still runs the task's last instance, whose incarnation the coordinator has lost.

    `last_instance` is a (node, incarnation) pair, whose node is empty in that case.
    """
    worker = worker_of(job, node)
    last_node, _ = assignment.last_instance
    return (
        worker is not None
        and assignment.has_run
        and not last_node
        and any(
            (state.task, state.since_view) == (assignment.task, assignment.live_since_view) for state in worker.tasks
        )
    )


def grace_deadline(job: Job, assignment: Assignment, node: Node, gone_since: float, rules: Rules) -> float:
    """Return the time at which an absent task with data stops counting as live.

    The wait is twice the time that the job's last worker took to start on that node, because torch loads more slowly on
    a machine that is busy restarting. It is at least `rules.return_s` and at most `rules.max_stall_s`, but a node
    behind a bad link gets longer.

    The front of a cut model gets only `rules.return_s`. It has no work to lose and rejoins at any step, while all other
    nodes stand still for as long as it counts as live.
    """
    if job.method == "fcddt":
        return gone_since + rules.return_s
    start_s = job.worker_start_s.get(assignment.node, 0.0)
    return gone_since + max(rules.return_s, min(2 * start_s, rules.max_stall_s), _outage_wait_s(job, node, rules))


def _outage_wait_s(job: Job, node: Node, rules: Rules) -> float:
    """Return how long to wait for a node whose link has probably broken, and 0 for any other node.

    The link is suspected if the node vanished during a slow transfer, or if it has had a recent outage. If rounds went
    on without that node at every outage, none of its updates might ever count. A node that keeps reconnecting without
    progress (`stalled_connections`) gets no extra time.
    """
    link = node.link
    if (
        link is None
        or not node.awaits_heartbeat
        or node.stopped
        or node.outages.stalled_connections >= MAX_STALLED_CONNECTIONS
    ):
        return 0.0
    wait_s = MAX_RETURN_WAIT_S if any(each.job == job.id and each.is_slow for each in link.transfers) else 0.0
    # The node is at fault if the coordinator itself stayed connected throughout the outage.
    if link.recent_outage_s is not None and node.outages.node_at_fault:
        wait_s = max(wait_s, min(1.5 * link.recent_outage_s + rules.offline_after_s, MAX_OUTAGE_WAIT_S))
    return wait_s


def drain_deadline(node: Node, rules: Rules) -> float:
    """Return the time by which a task with data must have left a draining node."""
    return node.leaving_since + rules.finish_s


def is_finishing_round(now: float, job: Job, assignment: Assignment, node: Node | None, rules: Rules) -> bool:
    """Whether a live task with data on a draining node still needs time, or its update would be lost.

    It has finished once a later report shows a round other than that in which the drain began, or shows that it is no
    longer computing, checkpointing or sending.
    """
    state = _draining_task_state(job, assignment, node)
    if node is None or state is None or now >= drain_deadline(node, rules):
        return False
    return assignment.drain_round is None or (state.busy and state.round == assignment.drain_round)


def round_at_drain(job: Job, assignment: Assignment, node: Node | None) -> int | None:
    """Return the round that a live task with data was in when its node began to drain.

    The result is None if the node is not draining, or has not reported the round yet.
    """
    worker = worker_of(job, node)
    state = _draining_task_state(job, assignment, node)
    if node is None or worker is None or state is None:
        return None
    # Only a report that the worker made after the drain began counts. `age_s` is its age at the last heartbeat.
    if assignment.drain_round is None and node.last_heartbeat_at - worker.age_s >= node.leaving_since:
        return state.round
    return assignment.drain_round


def _draining_task_state(job: Job, assignment: Assignment, node: Node | None) -> TaskState | None:
    """Return the last report of a live task with data on a draining node, or None for any other task.

    A serving task has no round to finish, so it gets None too.
    """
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
