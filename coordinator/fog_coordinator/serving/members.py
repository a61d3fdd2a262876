"""The nodes of a serving job. Pure.

Every node that the job selects and that is eligible gets a seat, whenever it comes. It keeps the seat while it is away, because it may still answer
there. With `nodes.count`, a node that drains, refuses or is gone for long gives its seat to a spare one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from fog_common.wire.api.states import OFFLINE
from fog_common.wire.text import listed
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.placement import node_selection
from fog_coordinator.placement.eligible import Refusal, TaskNeeds, note_refusal, refusals, refused
from fog_coordinator.serving.batch_memory import fitted_batch
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.problem_texts import merged
from fog_coordinator.state.serving.served import NodeMemory
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile


def applicants(job: Job, file: JobFile, method: Method, nodes: Iterable[Node], jobs: Sequence[Job]) -> list[tuple[Node, tuple[Refusal, ...]]]:
    """Those of the nodes that the job selects and that have no seat, each with the reasons against it. jobs: all that are placed."""

    def against(node: Node) -> tuple[Refusal, ...]:
        need = job.serving_bytes(memory=_memory_for(job, node, jobs))
        return refusals(node, TaskNeeds(method.root, "slot", need, promised=_promised(node, jobs)), job, {})

    return [(node, against(node)) for node in node_selection.matching(file.nodes, nodes) if not job.seating.on(node.node)]


def first_seats(job: Job, file: JobFile, method: Method, registry: Registry, jobs: Sequence[Job]) -> str | None:
    """Seat the nodes with which the job begins, or goes on after a pause; returns why there is none, or None."""
    drop_seats(job, [seat.node for seat in job.seats])
    nodes = applicants(job, file, method, registry, jobs)
    for node in [node for node, reasons in nodes if not reasons][: file.nodes.count]:
        _seat(job, node, method, jobs)
    reasons = merged((node.node, reason.text) for node, reasons in nodes for reason in reasons)
    return None if job.seats else "; ".join(reasons) or f"no node is known that is {node_selection.described(file.nodes)}"


def review(now: float, entry: Entry, nodes: Iterable[Node], fleet_state: FleetState) -> None:
    """Seat those of these nodes that may join, and let go those that the job may not use any more; all in one view."""
    job, file, registry = entry.job, entry.file, fleet_state.registry
    members = [node for node in node_selection.matching(file.nodes, filter(None, map(registry.get, job.roster))) if not node.shut]
    gone = set(job.roster) - {node.node for node in members}
    if job.adopted:  # a node may run the job already, and keeps its task then
        nodes = [node for node in nodes if not node.held and job.id not in fleet_state.desk.untouched(node)]
    jobs = [other.job for other in fleet_state.book.placed]
    coming = [node for node, reasons in applicants(job, file, entry.method, nodes, jobs) if not reasons]
    if (count := file.nodes.count) is not None:
        lapsed = [node for node in members if _has_lapsed(now, job, node, fleet_state)]
        coming = coming[: max(0, count - len(members) + len(lapsed))]
        for node in lapsed[: max(0, len(members) + len(coming) - count)]:
            note_refusal(node, job)
            gone.add(node.node)
    if not gone and not coming:
        return
    if gone:
        drop_seats(job, gone)
    for node in coming:
        _seat(job, node, entry.method, jobs)
    changes = (("joined", [node.node for node in coming]), ("left", sorted(gone)))
    fleet_state.raise_view(now, job, "; ".join(f"{listed(names)} {verb} the job" for verb, names in changes if names))
    fleet_state.touch(now, job)


def add_seat(job: Job, seat: Seat) -> None:
    """The seat of an entry gets the next slot. Slots only number the entries of a serving job, and change when one is dropped."""
    if seat.slot >= 0:
        seat.slot = len(job.roster)
        job.roster.append(seat.node)
    job.seating.append(seat)


def _promised(node: Node, jobs: Sequence[Job]) -> int:
    return sum(node.unused(other.id, other.memory_on(node.node)) for other in jobs if not other.serves)


def _memory_for(job: Job, node: Node, jobs: Sequence[Job]) -> NodeMemory:
    return fitted_batch(job, None if node.free_bytes is None else node.free_bytes - _promised(node, jobs))


def _seat(job: Job, node: Node, method: Method, jobs: Sequence[Job]) -> None:
    if job.serving is not None and (memory := _memory_for(job, node, jobs)).max_batch:
        job.serving.memory[node.node] = memory
    add_seat(job, Seat(f"{method.root}-{node.node}", method.root, 0, node.node, node.profile.site, node.profile.tier))


def drop_seats(job: Job, nodes: Collection[str]) -> None:
    """The last seats fill the gaps, so that few rows change."""
    nodes = set(nodes)
    if job.serving is not None:
        job.serving.memory = {node: memory for node, memory in job.serving.memory.items() if node not in nodes}
    if job.serving is not None and job.serving.cutting is not None:
        job.serving.cutting.forget({seat.task for seat in job.seats if seat.node in nodes})
    seats = sorted((seat for seat in job.seats if seat.slot >= 0), key=lambda seat: seat.slot)
    for slot in reversed([seat.slot for seat in seats if seat.node in nodes]):
        last = seats.pop()
        if slot < len(seats):
            seats[slot], last.slot = last, slot
    job.seats, job.roster = [*seats, *(seat for seat in job.seating.free if seat.node not in nodes)], [seat.node for seat in seats]


def _has_lapsed(now: float, job: Job, node: Node, fleet_state: FleetState) -> bool:
    if node.state == OFFLINE:
        return now - node.since >= fleet_state.rules.orphan_after_s
    return node.leaving or refused(node, job) is not None
