"""Pauses and resumes a job in the coordinator. Design record 20 in docs/design/adr gives the reasons.

    running --pause--> paused --resume--> queued --nodes are free--> preparing --workers are ready--> running

A paused job keeps its placement table, but has no workers. Its tasks resume from their checkpoints as after a crash,
all in the same view. This module does no I/O.
"""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.states import OFFLINE, PAUSED, QUEUED, RUNNING, WAITING
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.preflight.consistency import fix_shared_facts
from fog_coordinator.preflight.readiness import wait_reason_of
from fog_coordinator.preflight.vocabulary import recompute_layout
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY

PAUSE_VIEW_INCREMENT: Final = 1000
"""A pause raises the view by this much.

A coordinator that starts from an outdated database believes that the job still runs, and raises its view for every node
that it finds missing. The gap keeps that view below the paused one until it has read the newer table from a node.
"""


def pause(now: float, job: Job, fleet_state: FleetState, reason: str) -> None:
    """Pause a job that has not ended: end its workers, free its nodes and stop its clock."""
    mark_paused(now, job, reason)
    if job.assignments:
        job.view += PAUSE_VIEW_INCREMENT
    fleet_state.log(now, job, job.reason)
    fleet_state.reindex_job(now, job)
    fleet_state.write_job(job)
    fleet_state.schedule_admission(now)


def mark_paused(now: float, job: Job, reason: str) -> None:
    """Set the job's state to paused, with no live task and no move in progress."""
    if job.state == RUNNING:
        job.paused_at = now
    job.enter(now, PAUSED, reason)
    # All current workers become stale, so that one that misses a short pause is replaced like the others.
    job.stale_incarnations = dict(job.max_incarnations)
    for assignment in job.assignments:
        assignment.stop()
        assignment.drain_round = None
        assignment.drop_fetched_source()


def resume(now: float, job: Job, fleet_state: FleetState, text: str) -> None:
    """Put a paused job back into the queue at its old position. `text` is the line for the job's log."""
    job.enter(now, QUEUED if job.assignments else WAITING, text)
    fleet_state.log(now, job, text)
    fleet_state.write_job(job)


def continue_if_ready(now: float, job: Job, fleet_state: FleetState) -> None:
    """Let a resumed job run once it waits for no node.

    Unlike the workers' checks before the first start, this never fails the job, which now has a model to lose.
    """
    if any(_is_awaited(now, job, name, fleet_state) for name in job.occupied_nodes()):
        return
    job.run_on(now)
    if job.cancel_by is not None:  # a cancellation is pending, and its deadline starts anew
        job.cancel_by = now + fleet_state.rules.cancel_s
    # If the coordinator recovered the job from its nodes during the pause, no worker has yet reported the layout of the
    # model (the names, types and shapes of its tensors).
    if not job.layout:
        fix_shared_facts(job, fleet_state.node_table)  # record what the workers report, including the layout
        recompute_layout(fleet_state.job_table[job.id])
    fleet_state.log(now, job, "training resumes")
    fleet_state.write_job(job)


def _is_awaited(now: float, job: Job, name: str, fleet_state: FleetState) -> bool:
    """Whether a resumed job must still wait for this node.

    A worker has `prepare_s` to start, and an absent node has `return_s` to come back. There is no limit for the node
    of the root task, the one that makes each round final, such as the FedAvg server.
    """
    node, rules, is_root_node = fleet_state.node_table.get(name), fleet_state.rules, name == job.root_node
    if node is None or node.state == OFFLINE:
        return is_root_node or now < job.since + rules.return_s
    # A node that is being drained or shut down matters only if a task must still move away from it.
    if node.leaving and not any(assignment.movable and assignment.node == name for assignment in job.assignments):
        return False
    worker = node.workers.get(job.id)
    wait_reason = wait_reason_of(job, node)
    # "refused" means that the worker cannot run the job. "worker" with a ready worker means that its data does not
    # match the job's.
    cannot_take_part = wait_reason == "refused" or (
        wait_reason == "worker" and worker is not None and worker.phase == READY
    )
    return wait_reason is not None and not cannot_take_part and (is_root_node or now < job.since + rules.prepare_s)
