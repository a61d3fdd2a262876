"""The next view of a job's table: live tasks and their nodes. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from fog_common.wire.api.states import PREPARING
from fog_common.wire.facts import NodeLink
from fog_common.wire.text import printable
from fog_coordinator.moves.live_workers import goes_on, leaves_in, still_live, why_not_live
from fog_coordinator.moves.moves import move
from fog_coordinator.moves.recovery import NOTHING, holders, newest, newest_label
from fog_coordinator.moves.replica_holders import choose_buddies
from fog_coordinator.placement.row_consent import row_terms
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.timeouts import Rules


def settle(now: float, job: Job, registry: Registry, rules: Rules, busy: Mapping[str, str], seats: Sequence[Seat]) -> tuple[bool, list[str]]:
    """Bring the job's table up to date; returns (whether its view was raised, lines for the log).

    busy: node -> another job that has it. seats: those that may have to change; all others are at rest.
    """
    before = {seat.task: seat.peer() for seat in seats}, job.buddies, job.ingress_told, job.terms
    for seat in seats:
        seat.leaves_in = leaves_in(job, seat, registry.get(seat.node))
    done = move(now, job, registry, rules, busy, seats)
    for seat in seats:
        seat.incarnation = 0 if job.state == PREPARING else still_live(now, job, seat, registry.get(seat.node), rules)
        if seat.incarnation and goes_on(job, seat, registry.get(seat.node)):
            seat.last = (seat.node, seat.incarnation)
    choose_buddies(now, job, registry, rules)
    job.terms = row_terms(job, registry)
    anew = any(seat.incarnation and (seat.node, seat.incarnation) != seat.last for seat in seats)  # a live task asks another node for its Save
    if job.view and not anew and before == ({seat.task: seat.peer() for seat in seats}, job.buddies, job.ingress, job.terms):
        return False, done
    job.view += 1
    job.ingress_told = dict(job.ingress)
    again: set[str] = set()
    for seat in seats:
        if seat.fetched:
            seat.fetch, seat.fetched = "", False
        if seat.incarnation:
            seat.why_left = ""
        old = before[0].get(seat.task)
        if seat.incarnation and (seat.node, seat.incarnation) != seat.last:
            done.append(f"{seat.task} {'restarts' if seat.ran else 'starts'} on {seat.node}")
            if seat.ran:
                again.add(seat.node)
                done += _after_lost_disk(job, seat, registry)
            seat.since, seat.last, seat.live_at = job.view, (seat.node, seat.incarnation), now
            node = registry.get(seat.node)
            seat.live_link = NodeLink.of(node.profile) if node is not None else NodeLink()
            worker = node.workers.get(job.id) if node is not None else None
            if worker is not None and worker.examples is not None:
                seat.examples = seat.examples or worker.examples.rows.get(seat.slot, 0)
                seat.empty = worker.examples.rows.get(seat.slot) == 0 and "learner" in job.spec
                seat.class_counts = worker.examples.counts.get(seat.slot, ())
        elif seat.incarnation and old is not None and not old.live:
            again.add(seat.node)
            done.append(f"{seat.task} is back on {seat.node}{_absence(now, registry.get(seat.node), rules)}")
        elif not seat.incarnation and old is not None and old.live:
            seat.why_left = f"it moves to {seat.node}" if seat.node != old.node else why_not_live(now, job, seat, registry.get(seat.node))
            done.append(f"{seat.task} left {old.node}: {seat.why_left}")
    for name in again:
        if (node := registry.get(name)) is not None:
            node.returned(now)
    return True, done


def _absence(now: float, node: Node | None, rules: Rules) -> str:
    """Why a node that has just returned was away, as the end of a line; '' if it has not said."""
    said = node.link.absence if node is not None and node.link is not None and now - node.since < rules.silent_s else ""
    return said and f": {printable(said)}"


def _after_lost_disk(job: Job, seat: Seat, registry: Registry) -> list[str]:
    """A root that starts again on a node without its Saves fetches the newest copy."""
    if seat.task != job.root or seat.fetch or newest_label(job, seat) != NOTHING:
        return []
    seat.fetch, seat.fetched = newest(holders(job, seat.task, registry, but=seat.node)), False
    job.seating.note(seat)
    return [f"{seat.task} asks {seat.fetch} for its checkpoint: {seat.node} has none"] if seat.fetch else []
