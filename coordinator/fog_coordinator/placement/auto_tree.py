"""`topology: auto`: the best tree for a job's nodes, its seats, and the explanation. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import count
from typing import Final

from msgspec import UNSET, convert
from msgspec.structs import replace

from fog_common.wire.text import listed
from fog_coordinator.placement import by_cost, node_selection, tree
from fog_coordinator.placement.eligible import TaskNeeds, refusals, task_of, where_of
from fog_coordinator.planning.training_cost import value
from fog_coordinator.planning.tree_cost import Parents, TreeCosts, round_work
from fog_coordinator.planning.tree_search import TreeSearch
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_learning.features.topology import keeps_first_tree
from fog_learning.job.objectives import Cost
from fog_learning.job.sections import JobFile, Placing, Topology
from fog_learning.protocols.tree.mode_choice import LinkCosts

HEAD: Final = "aggregator"
"""The role of a head."""
SHOWN: Final = 8
"""Clusters that an explanation names."""


def costs_of(job: Job, file: JobFile, registry: Registry, further: Iterable[str] = ()) -> TreeCosts:
    """For the nodes of the job's seats, and further ones."""
    names = sorted({*further, *(seat.node for seat in job.seats)})
    places = by_cost.places(names, {name: node for name in names if (node := registry.get(name)) is not None})
    return TreeCosts(round_work(file, len(job.roster), job.blocks)[0], places, job.roster, convert(file.method.get("costs", {}), LinkCosts))


def standing_tree(job: Job, costs: TreeCosts) -> Parents | None:
    """Return the tree of the job's seats; None if recovery has put a node both above and below another."""
    seats = job.seating.by_task
    inside = sorted((seat for seat in job.seats if seat.bound != "free"), key=lambda seat: seat.layer)
    parents = {seat.node: above for seat in inside if (above := seats[seat.parent or job.root].node) != seat.node}
    return costs.used(parents | {seats[job.root].node: ""})


def best_tree(job: Job, file: JobFile, registry: Registry, taken: Mapping[str, str]) -> tuple[Parents, float, float | None]:
    """Return the best tree for a job with seats, its price, and that of the standing tree. taken: node -> other job that has it."""
    root, rules = job.seating.by_task[job.root], file.placement or Placing()
    as_root, as_head = task_of(job, root), TaskNeeds(HEAD, "tree", job.needs.get(HEAD, 0), where_of(file, HEAD))

    def may(node: Node, task: TaskNeeds) -> bool:
        has_it = any(seat.role == task.role for seat in job.seating.on(node.node))
        return not refusals(node, replace(task, need=0) if has_it else task, job, taken)

    owners = set(job.roster)
    others = [node for node in registry if node.node != root.node and may(node, as_root) and _may_move(file, root)]
    roots = [root.node, *(node.node for node in sorted(others, key=lambda node: (tree.connected(node)[:2], node_selection.rank(node, owners))))]
    heads = [node.node for node in registry if may(node, as_head)]
    costs = costs_of(job, file, registry, [*roots, *heads])
    standing = standing_tree(job, costs)
    best = TreeSearch(costs, rules, roots, heads).best(standing)
    return best, value(costs.cost(best)[0], rules), value(costs.cost(standing)[0], rules) if standing else None


def _may_move(file: JobFile, root: Seat) -> bool:
    """A root that evaluates on its node's own files would measure something else elsewhere. Only the job's `placement` section can allow that."""
    own_files = file.evaluation.at_root and (file.data.local or file.learner is not UNSET)
    return not own_files or (file.placement is not None and root.role in file.placement.roles)


def seat_tree(job: Job, parents: Parents, registry: Registry) -> None:
    """Give the job the heads of this tree, and each task its parent. A head that stays on its node and layer keeps its task.

    A replica would often cross the very links that the tree avoids, so a lost head asks its members again. Only compression makes it small enough.
    """
    known = {name: node for name in parents if (node := registry.get(name)) is not None}
    root = next(iter(parents))
    planned = tree.plan(Topology(parents={name: head or name for name, head in parents.items()}), job.roster, known, (), root)
    old = {(seat.node, seat.layer): seat for seat in job.seats if seat.bound == "tree"}
    taken, heads = {seat.task for seat in job.seats}, []
    for head in planned.heads:
        if (seat := old.get((head.node, head.layer))) is None:
            task = next(name for number in count(1) if (name := f"{HEAD}-{head.layer}-{number}") not in taken)
            seat = Seat(task, HEAD, -1, head.node, *head.home, home=head.home, layer=head.layer, stateful=bool(job.spec.get("compression")))
            taken.add(task)
        heads.append(seat)
    names = [*(seat.task for seat in heads), job.root]  # tree.ROOT is the last
    for seat, head in zip(heads, planned.heads, strict=True):
        seat.parent = names[head.parent]
    for seat in job.seats:
        if seat.slot >= 0:
            seat.parent = names[planned.parents[seat.slot]]
        elif seat.bound == "tree" and seat.task not in names:
            job.buddies.pop(seat.task, None)
            job.saves.pop(seat.task, None)
    job.seats = sorted([*heads, *(seat for seat in job.seats if seat.bound != "tree")], key=lambda seat: (seat.slot, seat.role))


def first_tree(job: Job, file: JobFile, registry: Registry, taken: Mapping[str, str]) -> None:
    """Make the best tree of the star of a job that has not begun."""
    parents, root = best_tree(job, file, registry, taken)[0], job.seating.by_task[job.root]
    if (node := registry.get(next(iter(parents)))) is not None:
        root.node, root.site, root.tier = node.node, node.profile.site, node.profile.tier
    seat_tree(job, parents, registry)
    job.tree = UNSET if keeps_first_tree(file) else 0


def explain_tree(job: Job, file: JobFile, registry: Registry) -> tuple[str, ...]:
    """Return sentences about the tree of a job with seats; () unless it is automatic."""
    if file.topology != "auto" or (parents := standing_tree(job, costs := costs_of(job, file, registry))) is None:
        return ()
    root, rules, clusters = next(iter(parents)), file.placement or Placing(), dict[str, list[str]]()
    for name, head in parents.items():
        clusters.setdefault(head, []).append(name)
    heads = [head for head in clusters if head not in ("", root)]
    lines = [f"chosen for {rules.objective}, with the root on {root}: a round takes {_cost_text(costs.cost(parents)[0])} (modelled)"]
    star = {root: ""} | {name: root for name in job.roster if name != root}
    lines.append(f"a star would take {_cost_text(costs.cost(star)[0])}" if heads else "it is a star, because no cluster has paid so far")
    for head in heads[:SHOWN]:
        kinds = sorted({_KINDS[costs.hop(name, head).kind] for name in clusters[head]})
        lines.append(f"{head} averages {listed(sorted(clusters[head]), 6)} over {' and '.join(kinds)}, for {parents[head]}")
    if len(heads) > SHOWN:
        lines.append(f"and {len(heads) - SHOWN} more clusters")
    if costs.sites:
        lines.append(f"assumed: each site shares an uplink of {costs.assumed.up_bytes_s / 1e6:.3g} MB/s (method.costs)")
    if not round_work(file, len(job.roster), job.blocks)[1]:
        lines.append(f"assumed: a model of {costs.work.model_bytes / 1e6:g} MB, because the coordinator does not know its size")
    margin, hold_s = rules.steadiness()
    key = keeps_first_tree(file)
    return (
        *lines,
        f"a job with {key} keeps its first tree" if key else f"the tree changes if another is {100 * margin:g} % cheaper for {hold_s:g} s",
    )


_KINDS: Final = {"direct": "direct links", "site": "their site's network", "broker": "the broker"}


def _cost_text(cost: Cost) -> str:
    return f"{cost.seconds:.3g} s, {cost.joules:.3g} J and {cost.bytes / 1e6:.3g} MB of uplink"
