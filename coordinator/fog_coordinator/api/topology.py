"""The tree as a person sees it: of a job, of a job file that was not submitted yet, or of the fleet. Pure; changes nothing."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.fleet import TreeEntry, TreeReply
from fog_common.wire.api.requests import ReadTree
from fog_common.wire.api.states import ENDED, UNKNOWN
from fog_coordinator.api.job_status import named_job, task_shown
from fog_coordinator.api.usage import by_node
from fog_coordinator.core import Core
from fog_coordinator.jobs.admission import trial
from fog_coordinator.placement import node_selection, tree
from fog_coordinator.placement.auto_tree import explain_tree
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile, Nodes, Topology


def read_tree(core: Core, now: float, question: ReadTree) -> TreeReply:
    if question.job and question.spec is not None:
        raise ConfigError("spec: either a job or a job file, not both")
    if question.spec is not None:
        file, method = core.check(question.spec)
        job = _dry_run(core, file, method)
        return TreeReply(now=now, job=file.name, nodes=tuple(of_seats(core, job.seats)), explanation=explain_tree(job, file, core.registry))
    if not question.job:
        return TreeReply(now=now, job="", nodes=tuple(of_fleet(core)))
    job = named_job(core, question.job)
    why = explain_tree(job, core.book[job.id].file, core.registry) if job.seats and job.state not in ENDED else ()
    return TreeReply(now=now, job=job.id, nodes=tuple(of_job(core, job)), usage=by_node(core, job), explanation=why)


def of_job(core: Core, job: Job) -> list[TreeEntry]:
    """One entry per task, parents before children; before the job is placed as it would be placed now."""
    if job.seats:
        notes = {seat.task: task_shown(core, job, seat, 0).note for seat in job.seats}
        return [replace(entry, note=notes[entry.id]) for entry in of_seats(core, job.seats)]
    entry = core.book[job.id]
    return [] if job.state in ENDED else of_seats(core, _dry_run(core, entry.file, entry.method, job.roster).seats)


def _dry_run(core: Core, file: JobFile, method: Method, slots: Sequence[str] = ()) -> Job:
    """As it would be placed now, if no other job were there. slots: nodes that the job has already. Refused, with the reason, if it cannot be."""
    job = trial(file, method, core.registry, slots)
    if not job.seats:
        raise Refused(f"it could not run now: {job.why}")
    return job


def of_fleet(core: Core) -> list[TreeEntry]:
    """Every node that is known: as the tree of a job over all things and edges, nodes that have no part in that under the root."""
    known = {node.node: node for node in core.registry}
    data = [node.node for node in node_selection.matching(Nodes(), core.registry)]
    lowest = min((tree.rank(known[name].profile.tier) for name in data), default=0)
    data = [name for name in data if tree.rank(known[name].profile.tier) == lowest]
    root = node_selection.best(known.values(), data)
    if root is None:
        return []
    plan = tree.plan(Topology(), data, known, known.keys(), root.node)
    entries = [_entry("root", None, "root", root.node, known)]
    names = [f"cluster-{number}" for number in range(1, len(plan.heads) + 1)]
    for name, head in zip(names, plan.heads, strict=True):
        entries.append(_entry(name, names[head.parent] if head.parent != tree.ROOT else "root", "aggregator", head.node, known))
    for name, index in zip(data, plan.parents, strict=True):
        entries.append(_entry(name, names[index] if index != tree.ROOT else "root", "data", name, known))
    shown = {entry.node for entry in entries}
    entries += [_entry(name, "root", "", name, known) for name in sorted(known.keys() - shown)]
    return _ordered(entries)


def of_seats(core: Core, seats: list[Seat]) -> list[TreeEntry]:
    known = {node.node: node for node in core.registry}
    tasks = {seat.task for seat in seats}
    entries = []
    for seat in seats:
        entry = _entry(seat.task, seat.parent if seat.parent in tasks else None, seat.role, seat.node, known)
        entries.append(replace(entry, site=seat.site, tier=seat.tier, slot=seat.slot, live=seat.incarnation > 0))
    return _ordered(entries)


def _entry(id: str, parent: str | None, role: str, node: str, known: Mapping[str, Node]) -> TreeEntry:
    entry = known.get(node)
    site, tier = (entry.profile.site, entry.profile.tier) if entry else ("", "")
    return TreeEntry(id=id, parent=parent, role=role, node=node, site=site, tier=tier, state=entry.state if entry else UNKNOWN)


def _ordered(entries: list[TreeEntry]) -> list[TreeEntry]:
    """Depth first; children by site, heads before others, then by slot and name."""
    below: dict[str | None, list[TreeEntry]] = {}
    for entry in entries:
        below.setdefault(entry.parent, []).append(entry)
    for children in below.values():
        children.sort(key=lambda entry: (entry.site, entry.id not in below, entry.slot, entry.id))
    found: list[TreeEntry] = []
    open_ = below.get(None, [])[::-1]
    while open_:
        entry = open_.pop()
        found.append(entry)
        open_ += below.get(entry.id, [])[::-1]
    return found
