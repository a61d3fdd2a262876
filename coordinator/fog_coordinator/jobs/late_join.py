"""Nodes that join late, and the slots that they may take. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec import UNSET

from fog_common.wire.api.states import OFFLINE
from fog_coordinator.moves.moves import take_over
from fog_coordinator.placement import node_selection, tree
from fog_coordinator.placement.eligible import eligible, short, slot_task
from fog_coordinator.placement.model_groups import group_on
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.timeouts import Rules


def free_slots(entry: Entry, registry: Registry, rules: Rules, now: float) -> list[int]:
    """Slots whose node never came or is gone for long, in order. A slot whose node owns its data stays, once its task has run;
    one without data moves by itself."""
    if entry.file.nodes.select.names or entry.job.serves:
        return []
    gone = [
        seat
        for seat in entry.watched
        if not seat.movable
        and ((node := registry.get(seat.node)) is None or (node.state == OFFLINE and now - node.lost_since >= rules.orphan_after_s))
    ]
    return sorted({seat.slot for seat in gone} - {seat.slot for seat in gone if seat.ran and entry.file.data.local})


def _seats(job: Job, slot: int) -> list[Seat]:
    return [seat for seat in job.seating.on(job.roster[slot]) if seat.slot == slot]


def has_slot(job: Job, node: str) -> bool:
    return any(seat.slot >= 0 for seat in job.seating.on(node))


def newcomers(entry: Entry, nodes: Iterable[Node], taken: Mapping[str, str]) -> list[Node]:
    """Those of the nodes that are eligible and have no slot of the job. taken: node -> job that has it."""
    others = [node for node in node_selection.matching(entry.file.nodes, nodes) if not has_slot(entry.job, node.node)]
    return eligible(others, slot_task(entry.file, entry.method), entry.job, taken) if others else []


def join(entry: Entry, newcomer: Node, free: list[int], registry: Registry) -> str:
    """Give a node the first free slot for whose model it has room, and take that out of `free`; without one, a new slot if nodes own their data and the method allows it.

    Returns a line for the log, '' without a slot; the caller raises the view.
    """
    job, file, method = entry.job, entry.file, entry.method
    group = group_on(file, len(job.roster), newcomer.node, newcomer)

    def has_room(group: str) -> bool:
        return file.models is None or short(newcomer, slot_task(file, method, group), job) is None

    slot = next((slot for slot in free if has_room(_seats(job, slot)[0].model or "")), None)
    if slot is not None:
        free.remove(slot)
        seats = _seats(job, slot)
        ran = any(seat.ran for seat in seats)
        text = f"{newcomer.node} takes slot {slot} of {job.roster[slot]}, which {'is gone for good' if ran else 'never came'}"
    elif file.data.local and file.nodes.count is None and not (file.nodes.select.names or method.branches) and has_room(group):
        slot = len(job.roster)
        text = f"{newcomer.node} joins with its own data, slot {slot}"
        job.roster.append(newcomer.node)
        seats = [
            node_selection.data_seat(role.name, slot, newcomer.node, newcomer, role.stateful, "") for role in method.roles if role.bound == "slot"
        ]
        for seat in sorted(seats, key=lambda seat: seat.role):
            seat.model = group or UNSET
            job.seating.append(seat)
    else:
        return ""
    job.watching = [name for name in job.watching if name != newcomer.node]
    above = file.given_topology.parents.get(newcomer.node, "")
    head = next((seat.task for seat in job.seating.in_order(job.seating.on(above)) if seat.home[0]), "")
    if not any(role.bound == "tree" for role in method.roles):
        head = job.root
    for seat in seats:
        take_over(job, seat, newcomer, registry)
        if job.tree is not UNSET:  # only a new tree changes a parent
            seat.parent = seat.parent or job.root
        elif seat.task != job.root:
            seat.parent = head or tree.cluster_of(job, newcomer.profile.site, newcomer.profile.tier, job.root)
    return text
