"""Invariants of the coordinator's state, which hold after every event; checked by tests and the fault campaigns. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from fog_common.wire.api.states import ENDED, PLACED, RUNNING
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry, JobTable
from fog_coordinator.state.serving.splits import MOST_OLDER, Cutting, HelperIndex


def violations(book: JobTable) -> Iterator[str]:
    """One sentence for each rule that a job breaks."""
    orders = [entry.job.order for entry in book]
    if len(orders) != len(set(orders)):
        yield f"two jobs have the same place in the order of submission: {sorted(orders)}"
    for entry in book:
        yield from (f"{entry.job.id} ({entry.job.state}, view {entry.job.view}): {text}" for text in _of_entry(entry))


def _of_entry(entry: Entry) -> Iterator[str]:
    job, history = entry.job, entry.history
    tasks = [seat.task for seat in job.seats]
    if len(tasks) != len(set(tasks)):
        yield f"a task has two seats: {sorted(tasks)}"
    if job.state in PLACED and entry.seats != {seat.task: seat for seat in job.seats}:
        yield f"the index of seats ({sorted(entry.seats)}) differs from the table ({sorted(tasks)})"
    if job.state in PLACED and not (job.seats or job.serves):
        yield "the job is placed, and has no seats"
    if job.state == RUNNING and job.started_at is None:
        yield "the job runs, and never started"
    if job.under_way and (job.state == RUNNING) != (job.paused_at is None):
        yield "the job's clock must stand still exactly while the job does not run"
    if job.paused_at is not None and any(seat.incarnation for seat in job.seats):
        yield "the job's clock stands still, and a task is live"
    if job.state in ENDED and job.ended_at is None:
        yield "the job has ended without an end"
    if history.newest != max(history.rounds, default=0) or history.seen > history.newest:
        yield f"history: newest {history.newest}, seen {history.seen}, of rounds {sorted(history.rounds)[-3:]}"
    if job.serving is not None and job.serving.cutting is not None:
        yield from _of_cuts(job, job.serving.cutting)
    watched = {seat.task for seat in entry.watched}
    for seat in job.seats:
        if not all(seat in job.seating.naming(node) for node in seat.nodes):
            yield f"the index of seats lacks {seat.task} on one of {seat.nodes}"
        if job.state in PLACED and not seat.at_rest and seat.task not in watched:
            yield f"{seat.task} is not at rest, and is not watched"
        if seat.since > job.view:
            yield f"{seat.task} is live since view {seat.since}, which is still to come"
        if seat.incarnation and (seat.node, seat.incarnation) != seat.last:
            yield f"{seat.task} is live as incarnation {seat.incarnation} on {seat.node}, and was last seen as {seat.last}"
        if seat.slot >= len(job.roster):
            yield f"{seat.task} has slot {seat.slot} of {len(job.roster)}"
        elif seat.slot >= 0 and job.roster[seat.slot] != seat.node:
            yield f"{seat.task} sits on {seat.node}, slot {seat.slot} belongs to {job.roster[seat.slot]}"


def _of_cuts(job: Job, cutting: Cutting) -> Iterator[str]:
    entries, segments = {seat.task for seat in job.seats if seat.slot >= 0}, {seat.task for seat in job.seating.free}
    if len({seat.node for seat in job.seats}) != len(job.seats):
        yield "a node has two tasks"
    if strays := (cutting.entries.keys() - entries) | (cutting.rooms.keys() - entries - segments):
        yield f"the cuts name {sorted(strays)}, which have no such seat"
    fresh = HelperIndex(cutting.entries)
    if (cutting.index.partners, cutting.index.chains) != (fresh.partners, fresh.chains):
        yield "the index of the cuts is out of date"
    for entry, cuts in cutting.entries.items():
        if not segments.issuperset(cuts.helpers):
            yield f"{entry} has helpers without a seat: {cuts.helpers}"
        for version, choice in cuts.versions.items():
            if len(choice.older) > MOST_OLDER or len(set(choice.chains)) != len(choice.chains):
                yield f"{entry} has too many chains of version {version}, or one twice"
            for chain in choice.chains:
                firsts, tasks = [hop.first for hop in chain.hops], set(chain.tasks[1:])
                if (
                    (chain.entry, chain.version) != (entry, version)
                    or firsts != sorted(set(firsts))
                    or len(tasks.intersection(cuts.helpers)) != len(firsts)
                ):
                    yield f"{entry} has a chain of version {version} that is not its own, is out of order, or passes a task that is not its helper"
