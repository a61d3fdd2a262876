"""The pause of a job, and its way back. Pure; ADR 20 has the reasons.

    running --pause--> paused --resume--> queued --its nodes are free--> preparing --its workers are ready--> running

A paused job keeps its table and has no workers. Its tasks go on from their Saves as after a crash, all in the same view.
"""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.states import OFFLINE, PAUSED, QUEUED, RUNNING, WAITING
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.preflight.consistency import agree
from fog_coordinator.preflight.readiness import lacking
from fog_coordinator.preflight.vocabulary import note_layout
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.timeouts import Rules

PAUSE_VIEWS: Final = 1000
"""A pause raises the view by this much. A coordinator with an older journal, in which the job still runs, raises its own view for every node that
it misses, and must not catch up with the pause before it has read a node's table."""


def pause(now: float, job: Job, fleet_state: FleetState, user: str) -> None:
    """End the workers of a job that has not ended, free its nodes, and stop its clock."""
    halt(now, job, f"paused by {user}")
    job.view += PAUSE_VIEWS if job.seats else 0
    fleet_state.log(now, job, job.why)
    fleet_state.index(now, job)
    fleet_state.write(job)
    fleet_state.admit_soon(now)


def halt(now: float, job: Job, why: str) -> None:
    """Make the job a paused one, in which no task is live."""
    if job.state == RUNNING:
        job.paused_at = now
    job.state, job.since, job.why = PAUSED, now, why
    job.stale = dict(job.tops)  # a worker that misses a short pause is replaced like the others
    for seat in job.seats:
        seat.incarnation, seat.successor, seat.wanted = 0, "", ""
        seat.away_since = seat.gone_since = seat.leaves_in = None
        if seat.fetched:
            seat.fetch, seat.fetched = "", False


def resume(now: float, job: Job, fleet_state: FleetState, text: str) -> None:
    """Put a paused job back into the queue, at its old place. text: line for the log."""
    job.state, job.since, job.why = QUEUED if job.seats else WAITING, now, text
    fleet_state.log(now, job, text)
    fleet_state.write(job)


def go_on(now: float, job: Job, fleet_state: FleetState) -> None:
    """Let a resumed job run if it waits for no node. Unlike the first preflight this never fails the job, which has a model to lose."""
    root = job.seat(job.root)
    home = root.node if root is not None else ""
    if any(_is_awaited(now, job, name, name == home, fleet_state.registry, fleet_state.rules) for name in job.participants()):
        return
    job.paused_s, job.paused_at = job.stood_s(now), None
    job.state, job.since, job.why = RUNNING, now, ""
    if job.cancel_by is not None:
        job.cancel_by = now + fleet_state.rules.cancel_s
    if not job.layout:  # taken over while it was paused, when no worker could tell of the model
        agree(job, fleet_state.registry)
        note_layout(fleet_state.book[job.id])
    fleet_state.log(now, job, "training resumes")
    fleet_state.write(job)


def _is_awaited(now: float, job: Job, name: str, needed: bool, registry: Registry, rules: Rules) -> bool:
    """A worker has `prepare_s` to start, an absent node `return_s` to come back. needed: the node has the root, and no limit."""
    node = registry.get(name)
    if node is None or node.state == OFFLINE:
        return needed or now < job.since + rules.return_s
    if node.leaving and not any(seat.movable and seat.node == name for seat in job.seats):
        return False
    worker, lack = node.workers.get(job.id), lacking(job, node)
    unfit = lack == "refused" or (lack == "worker" and worker is not None and worker.phase == READY)
    return lack is not None and not unfit and (needed or now < job.since + rules.prepare_s)
