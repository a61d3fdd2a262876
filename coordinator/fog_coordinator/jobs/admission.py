"""Admission of jobs: slots, queue, places of all tasks. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.api.states import PREPARING, QUEUED, WAITING
from fog_common.wire.text import listed
from fog_coordinator.placement import by_cost, node_selection, tree
from fog_coordinator.placement.auto_tree import first_tree
from fog_coordinator.placement.eligible import (
    TaskNeeds,
    barred,
    eligible,
    most_alike,
    occupied,
    refusals,
    role_needs,
    short,
    short_of_memory,
    slot_task,
    unable,
    uncertified,
    where_of,
)
from fog_coordinator.placement.model_groups import group_on, ungrouped
from fog_coordinator.planning import planner
from fog_coordinator.planning.free_tasks import FreeTask, free_tasks, worker_bytes
from fog_coordinator.serving.members import first_seats
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job, new_job
from fog_coordinator.state.jobs.job_table import JobTable
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.problem_texts import merged
from fog_coordinator.state.serving.served import Serving
from fog_coordinator.state.timeouts import Rules
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of
from fog_learning.features.contributions import too_many_to_value
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.validation.job_reader import job_from

MOST_NAMED: Final = 20
"""Nodes that a line names."""


def checked(spec: Mapping[str, Any]) -> tuple[JobFile, Method]:
    """The job file and its method. ConfigError if this program cannot run it."""
    job = job_from(spec)
    return job, method_of(job)


def admit(now: float, book: JobTable, registry: Registry, rules: Rules) -> Iterator[tuple[Job, str]]:
    """Start the jobs that can start, in the order of submission; a waiting job keeps its claim on the nodes that it needs.

    Yields each job whose state or reason has changed, with a line for its log.
    """
    waiting = [entry for entry in book if entry.job.state in {WAITING, QUEUED} and not entry.job.serves]
    taken = dict(occupied(book.jobs, rules)) if waiting else {}
    for entry in sorted(waiting, key=lambda entry: entry.job.order):
        job, file, method = entry.job, entry.file, entry.method
        state, why = job.state, job.why
        if job.seats:  # a resumed job returns to the nodes that have its Saves
            blocked = [node for seat in job.seats for node in (seat.node, seat.fetch) if node in taken]
            job.state, job.why = (QUEUED, _busy(blocked, taken)) if blocked else (PREPARING, "")
            if job.adopted and (strangers := unadmitted(registry, (seat.node for seat in job.seats))):
                job.state, job.why = WAITING, f"{listed(strangers)} must be admitted again (`fogctl node set`), or revoked"
        elif job.roster or chosen_slots(job, file, method, registry, taken):
            job.state, reason = place(job, file, method, registry, taken)
            job.why = reason or ""
        for node in [*job.roster, *(seat.node for seat in job.seats)]:
            taken.setdefault(node, job.id)
        if (job.state, job.why) != (state, why):
            job.since = now if job.state != state else job.since
            yield job, placed(job) if job.state == PREPARING else f"{job.state.replace('_', ' ')}: {job.why}"


def unadmitted(registry: Registry, names: Iterable[str]) -> list[str]:
    """Those of the nodes that are online and have no record, as after the loss of the journal."""
    return sorted(name for name in set(names) if registry.records.is_unadmitted(name) and (node := registry.get(name)) is not None and node.online)


def chosen_slots(job: Job, file: JobFile, method: Method, registry: Registry, taken: Mapping[str, str]) -> bool:
    """Give the job its slots, from nodes that may take one and nodes that it names. False: `job.why` says what is missing."""
    job.heed(file, method)
    if not any(role.bound == "slot" for role in method.roles):
        job.why = ""
        return True
    matching, task = node_selection.matching(file.nodes, registry), slot_task(file, method)
    against = {node.node: refusals(node, task, job, {}) for node in matching}
    job.roster, why = node_selection.roster(file.nodes, [node for node in matching if file.nodes.select.names or not against[node.node]], taken)
    job.why = why or ""
    if not job.roster:
        full = [name for name, reasons in against.items() if reasons and all(reason.kind == "memory" for reason in reasons)]
        shut = merged((name, reason.text) for name, reasons in against.items() for reason in reasons if reason.kind in ("record", "torch"))
        job.why = short_of_memory(task, job, registry, full) or "; ".join([job.why, *shut])
    return bool(job.roster)


def trial(file: JobFile, method: Method, registry: Registry, slots: Sequence[str] = (), serving: Serving | None = None) -> Job:
    """The job as it would be placed now if no other job were there; without seats, `why` says what is missing. slots: nodes that it has already."""
    job = new_job(file, method, job_spec(file), id="plan", user="", token="", submitted_at=0.0)
    job.roster, job.serving, job.sealed = list(slots), serving, registry.seals
    if method.serves:
        job.heed(file, method)
        job.why = first_seats(job, file, method, registry, ()) or ""
    elif job.roster or chosen_slots(job, file, method, registry, {}):
        job.why = place(job, file, method, registry, {})[1] or ""
    return job


def placed(job: Job) -> str:
    """'preparing: server on cloud-1; data on pi-1, pi-2'."""
    cloud = [f"{seat.task} on {seat.node}" for seat in job.seats if seat.slot < 0]
    owner = next((seat.role for seat in job.seats if seat.roams), "data")
    cut = [job.plan.title.split(",")[0]] if job.plan is not None and job.settled else []
    data = [f"{owner} on {listed(job.roster, MOST_NAMED)}"] if job.roster else []
    groups = {seat.node: seat.model for seat in job.seats if seat.model}
    models = [f"model {name} on {listed([node for node in groups if groups[node] == name], MOST_NAMED)}" for name in dict.fromkeys(groups.values())]
    return "preparing: " + "; ".join([*cut, *cloud, *data, *models])


def place(job: Job, file: JobFile, method: Method, registry: Registry, taken: Mapping[str, str]) -> tuple[str, str | None]:
    """Give all tasks seats if their nodes are free; returns (the job's new state, its reason to wait or None). taken: node -> job that has it."""
    known = {node.node: node for node in registry}
    job.heed(file, method)
    if why := not_admitted(job, registry):
        return WAITING, why
    if why := ungrouped(file, job.roster, known):
        job.roster = []  # nodes that join may fill the group
        return WAITING, why
    if file.contributions and (reason := too_many_to_value(file, len(job.roster))):
        return WAITING, f"contributions: {reason}"
    tasks, needs = free_tasks(file, method), role_needs(file, method)
    named = tree.named_root(file.given_topology, known)
    layers = [role for role in method.roles if role.bound == "tree"]
    if why := _unfit_root(job, file, method, known, taken, named):
        return WAITING, why
    open_to, wanted = _open(job, file, method, tasks, registry, taken, named)
    blocked = [*(node for node in job.roster if node in taken), *wanted]
    if blocked:
        return QUEUED, _busy(blocked, taken)
    free = [task.role.name for task in tasks]
    may = [
        known[name]
        for name in (named, *job.roster)
        if name in known and not any(barred(known[name], role, "free", job) or unable(known[name], role, job) for role in free)
    ]
    last_resort = next(iter(may), None)
    if last_resort is None and not all(open_to.values()):
        role = next(task.role.name for task in tasks if not open_to[task.task])
        bars = merged((node.node, bar.text) for node in registry if (bar := barred(node, role, "free", job) or unable(node, role, job)) is not None)
        return WAITING, "; ".join([f"no node is online that could run {role}", *bars])
    chosen = by_cost.choose(file, method, tasks, job.roster, known, open_to, needs, last_resort)
    if chosen.why:
        return QUEUED, chosen.why
    groups = {name: group_on(file, slot, name, known.get(name)) for slot, name in enumerate(job.roster)}
    for group in dict.fromkeys(groups.values()):
        slot = slot_task(file, method, group)
        full = [name for name in job.roster if groups[name] == group and name in known and short(known[name], slot, job) is not None]
        if lack := short_of_memory(slot, job, registry, full):
            return QUEUED, lack
    seats = node_selection.seats(method, tasks, job.roster, known, chosen.nodes)
    for seat in seats:
        seat.model = UNSET if seat.movable else groups[seat.node] or UNSET
    if layers and file.topology != "auto":
        root = next((seat for seat in seats if seat.role == method.root), None)
        need = worker_bytes(needs.get(role.name, 0) for role in layers)
        heads = TaskNeeds(layers[0].name, "tree", need, where_of(file, layers[0].name))
        state, why, branches = _branches(job, file, registry, taken, heads, root.node if root is not None else "", held(seats, needs))
        if why:
            return state, why
        seats = tree.grow(seats, layers, branches, known, root.task if root is not None else method.root)
    job.plan, job.runner_up = chosen.plan, chosen.runner_up
    job.settled = dict(chosen.plan.settings) if chosen.plan is not None and planner.is_automatic(file) else {}
    job.needs = {**needs, **(chosen.plan.memory if chosen.plan is not None else {})}
    mark_heirs(seats, file, method)
    job.seats = seats
    if file.topology == "auto":
        first_tree(job, file, registry, taken)
    return PREPARING, None


def not_admitted(job: Job, registry: Registry) -> str | None:
    """Why nodes with data that the job names, seen or not, may not take part; None if all may."""

    def against(name: str) -> str | None:
        if (node := registry.get(name)) is None:
            return registry.records.lack(name)
        return node.shut or (lack.text if (lack := uncertified(node, job)) else None)

    return "; ".join(merged((name, why) for name in job.roster if (why := against(name)))) or None


def mark_heirs(seats: Sequence[Seat], file: JobFile, method: Method) -> None:
    """Mark the tasks of slots that another node may take over."""
    heritable = {role.name for role in method.roles if role.heritable and not file.models}
    for seat in seats:
        seat.roams = seat.role in heritable and not method.reads_data
        # Every node can read and train every slot's part of a data set that is not local.
        seat.heir = seat.role in heritable and not seat.roams and bool(file.privacy.share_samples) and not file.data.local


def _unfit_root(job: Job, file: JobFile, method: Method, known: Mapping[str, Node], taken: Mapping[str, str], named: str) -> str | None:
    """Why the node that the user wants for the root cannot take it; None if it can, is only busy, or none is named. Its memory: see by_cost."""
    task = TaskNeeds(method.root, "free", where=where_of(file, method.root))
    reasons = refusals(known[named], task, job, taken) if named else ()
    why = merged((named, reason.text) for reason in reasons if reason.kind != "busy")
    return f"topology.parents: {'; '.join(why)}" if why else None


def _open(
    job: Job, file: JobFile, method: Method, tasks: Sequence[FreeTask], registry: Registry, taken: Mapping[str, str], named: str
) -> tuple[dict[str, list[Node]], list[str]]:
    """(task -> nodes that may take it now, busy nodes that are worth waiting for). named: the node that the job names for the root; '' for any."""
    open_to: dict[str, list[Node]] = {}
    wanted: list[str] = []
    for task in tasks:
        asked = TaskNeeds(task.role.name, "free", where=where_of(file, task.role.name))  # by_cost checks the memory, which depends on the cut
        fit = eligible((node for node in registry if task.role.name != method.root or named in ("", node.node)), asked, job, {})
        open_to[task.task] = [node for node in fit if node.node not in taken]
        if file.placement is None:
            best, now = node_selection.best(fit, job.roster), node_selection.best(open_to[task.task], job.roster)
            if best is not None and best.profile.tier == "cloud" and (now is None or now.profile.tier != "cloud"):
                wanted.append(best.node)  # a better node, only busy
    return open_to, wanted


def _branches(
    job: Job, file: JobFile, registry: Registry, taken: Mapping[str, str], task: TaskNeeds, root: str, others: Mapping[str, Sequence[int]]
) -> tuple[str, str | None, tree.Tree]:
    """(state, reason to wait or None, the tree). task: needs of a head. others: node -> bytes of each task of the job there."""
    known = {node.node: node for node in registry}
    asked = {name: replace(task, need=worker_bytes([*others.get(name, ()), task.need]) if task.need else 0) for name in known}
    against = {name: refusals(node, asked[name], job, taken) for name, node in known.items()}
    fit = [name for name, reasons in against.items() if not reasons]
    limits = {name: most for name in fit if (most := most_alike(known[name], others.get(name, ()), task.need)) is not None}
    branches = tree.plan(file.given_topology, job.roster, known, fit, root, limits)
    if busy := [head.node for head in branches.heads if head.node in taken]:
        return QUEUED, _busy(busy, taken), branches
    if file.given_topology.parents:
        unfit = {head.node: against.get(head.node) or refusals(known.get(head.node), task, job, taken) for head in branches.heads}
        why = merged((name, reason.text) for name, reasons in unfit.items() for reason in reasons)
        return (WAITING, f"topology.parents: {'; '.join(why)}", branches) if why else (PREPARING, None, branches)
    if not branches.lacking:
        return PREPARING, None, branches
    tier, owners = branches.lacking.on, set(job.roster)
    asked_for = [name for name, node in known.items() if name != root and (name in owners if tier == tree.MEMBER else node.profile.tier == tier)]
    unfit = {name: against[name] for name in asked_for}
    if busy := [name for name, reasons in unfit.items() if reasons and all(reason.kind == "busy" for reason in reasons)]:
        return QUEUED, _busy(busy, taken), branches
    if not file.nodes.select.names:
        job.roster = []  # nodes that join may make the layer possible
    why = merged((name, reason.text) for name, reasons in unfit.items() for reason in reasons)
    return WAITING, f"topology.{branches.lacking.text}{' (' + '; '.join(why) + ')' if why else ''}", branches


def held(seats: Sequence[Seat], needs: Mapping[str, int]) -> dict[str, list[int]]:
    """Node -> bytes of a worker for each task there, 0 = unknown. needs: as Job.needs."""
    found: dict[str, list[int]] = {}
    for seat in seats:
        found.setdefault(seat.node, []).append(needs.get(seat.kind, 0))
    return found


def _busy(nodes: Sequence[str], taken: Mapping[str, str]) -> str:
    return f"{listed(list(dict.fromkeys(nodes)), MOST_NAMED)} busy with {', '.join(sorted({taken[node] for node in nodes}))}"
