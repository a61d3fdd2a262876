"""The worker that runs a task now, and the time for a task with data to finish on a node that leaves. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.states import OFFLINE
from fog_common.wire.control.messages import TaskState, WorkerState
from fog_common.wire.text import printable
from fog_coordinator.preflight.consistency import misfit
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, task_state, worker_of
from fog_coordinator.state.nodes.node import STOPPED, Node
from fog_coordinator.state.nodes.outages import MAX_FRUITLESS
from fog_coordinator.state.timeouts import Rules

LONGEST_RETURN_S: Final = 120.0
"""Longest wait for a worker that starts slowly, and the wait for a node that went amid a slow transfer."""
LONGEST_OUTAGE_S: Final = 600.0


def _live_incarnation(job: Job, seat: Seat, node: Node | None) -> int:
    """Incarnation of the worker that runs this task now; 0 if no worker does."""
    if node is None or node.state == OFFLINE:
        return 0
    if node.held:  # a node without a heartbeat yet counts as running its tasks
        return seat.incarnation
    worker = node.workers.get(job.id)
    runs = worker is not None and worker.phase == READY and not job.is_stale(node.node, worker.incarnation) and not misfit(job, worker)
    if worker is None or not runs or (not seat.movable and (seat.node == job.spender or _has_failed(seat, worker))):
        return 0
    return worker.incarnation


def _has_failed(seat: Seat, worker: WorkerState) -> bool:
    return any(state.finished and state.why and (state.task, state.since) == (seat.task, seat.since) for state in worker.tasks)


def still_live(now: float, job: Job, seat: Seat, node: Node | None, rules: Rules) -> int:
    """As _live_incarnation, but a task with data keeps its incarnation for `return_s` after its node or worker is gone.

    Such a task may have an update that no other task has. A new instance counts at once; a node that leaves in order keeps its task
    until the round is finished.
    """
    if node is None and job.serves and seat.slot < 0:  # a helper that is not heard yet after a lost journal; its seat goes if it stays so
        return seat.incarnation
    incarnation = _live_incarnation(job, seat, node)
    if node is not None and incarnation != seat.incarnation and node.is_restless(now):
        incarnation = 0
    if node is not None and node.revoked:
        seat.gone_since = None
        return 0
    if node is not None and node.leaving and not seat.movable:
        seat.gone_since = None
        return incarnation if finishes(now, job, seat, node, rules) else 0
    if seat.movable or not seat.incarnation or node is None or (incarnation and not node.held):
        seat.gone_since = None
        return incarnation
    if incarnation and seat.gone_since is None:
        return incarnation  # a node without a heartbeat yet counts as running its tasks
    if seat.gone_since is None:
        seat.gone_since = min(now, node.gone_at) if node.state == OFFLINE else now
    if now < given_up_at(job, seat, node, seat.gone_since, rules):
        return seat.incarnation
    seat.gone_since = None
    return 0


def why_not_live(now: float, job: Job, seat: Seat, node: Node | None) -> str:
    """Why `still_live` gives a task no worker on its node, for a person."""
    if node is None:
        return "the node was removed"
    if node.state == OFFLINE:
        return node.why
    if node.leaving:
        return STOPPED if node.goodbye else "the node is drained"
    worker = node.workers.get(job.id)
    if node.held or worker is None:
        return "its agent restarted"
    if seat.node == job.spender and not seat.movable:
        return "the node's reports alone used up a budget"
    if _has_failed(seat, worker):
        return "the task has failed"
    if worker.phase != READY and worker.problems:
        return printable(f"its worker {'ended' if worker.phase == 'exited' else 'cannot run'}: {'; '.join(worker.problems)}", 300)
    if node.is_restless(now):
        return "its worker restarts too often"
    return printable(misfit(job, worker) or "its worker restarts", 300)


def goes_on(job: Job, seat: Seat, node: Node | None) -> bool:
    """Whether the node's worker runs the task's last instance, of which the coordinator has lost the incarnation."""
    worker = node.workers.get(job.id) if node is not None else None
    return (
        worker is not None and seat.ran and not seat.last[0] and any((state.task, state.since) == (seat.task, seat.since) for state in worker.tasks)
    )


def given_up_at(job: Job, seat: Seat, node: Node, gone_since: float, rules: Rules) -> float:
    """Time at which a task with data that is gone ceases to count as live.

    The wait is twice the time that the last worker of the job took to start there, because torch takes longer on a machine that is busy with
    its return; at least `return_s`, at most LONGEST_RETURN_S. A node behind a bad link gets longer.
    """
    start_s = job.starts.get(seat.node, 0.0)
    return gone_since + max(rules.return_s, min(2 * start_s, LONGEST_RETURN_S), _outage_wait_s(job, node, rules))


def _outage_wait_s(job: Job, node: Node, rules: Rules) -> float:
    """Return the wait for a node whose link has probably broken: it went amid a slow transfer, or its link has broken lately. Otherwise 0.

    If rounds went on without such a node at each outage, none of its updates might ever count.
    """
    link = node.link
    if link is None or not node.held or node.stopped or node.outages.fruitless >= MAX_FRUITLESS:
        return 0.0
    wait_s = LONGEST_RETURN_S if any(transfer.job == job.id for transfer in link.transfers) else 0.0
    if link.recent_outage_s is not None and node.outages.own:
        wait_s = max(wait_s, min(1.5 * link.recent_outage_s + rules.silent_s, LONGEST_OUTAGE_S))
    return wait_s


def finished_by(node: Node, rules: Rules) -> float:
    """Time at which a task with data must have left a draining node."""
    return node.leaving_since + rules.finish_s


def finishes(now: float, job: Job, seat: Seat, node: Node | None, rules: Rules) -> bool:
    """Whether a live task with data on a draining node is still in the round in which the drain began, and its update would be lost.

    The task has finished once a later report shows another round, or no computing, saving or sending.
    """
    state = _state_on_leaving(job, seat, node)
    if node is None or state is None or now >= finished_by(node, rules):
        return False
    return seat.leaves_in is None or (state.busy and state.round == seat.leaves_in)


def leaves_in(job: Job, seat: Seat, node: Node | None) -> int | None:
    """Round of a live task with data when its node began to drain; None if the node does not drain, or the round is not reported yet."""
    worker, state = worker_of(job, node), _state_on_leaving(job, seat, node)
    if node is None or worker is None or state is None:
        return None
    if seat.leaves_in is None and node.reported_at - worker.age_s >= node.leaving_since:
        return state.round
    return seat.leaves_in


def _state_on_leaving(job: Job, seat: Seat, node: Node | None) -> TaskState | None:
    """Last report of a live task with data, if its node drains; otherwise None. A task that serves has no round to finish."""
    if job.serves or node is None or not node.online or not node.leaving or seat.movable or not seat.incarnation:
        return None
    return task_state(job, seat, node)
