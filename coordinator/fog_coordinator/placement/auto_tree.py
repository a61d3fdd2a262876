"""Implements `topology: auto`: finds the best aggregation tree for a job, assigns its tasks and explains the choice.

A tree maps each node to its parent, and its first key is the root. A tree without heads is a star.

An assignment's `binding` says what ties its task to its node: a "slot", the "tree", or nothing ("free"). This module
does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import count
from typing import Any, Final

from msgspec import UNSET, convert
from msgspec.structs import replace

from fog_common.grouping import grouped
from fog_common.wire.text import format_list
from fog_coordinator.placement import by_cost, node_selection, tree
from fog_coordinator.placement.eligible import TaskNeeds, constraints_of, needs_of_task, refusals
from fog_coordinator.planning.training_cost import objective_value
from fog_coordinator.planning.tree_cost import Parents, TreeCosts, round_work
from fog_coordinator.planning.tree_search import TreeSearch
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.features.topology import key_that_pins_tree
from fog_learning.job.objectives import Cost
from fog_learning.job.sections import JobFile, PlacementSection, Topology
from fog_learning.protocols.tree.mode_choice import LinkCosts

HEAD_ROLE: Final = "aggregator"
MAX_CLUSTERS_SHOWN: Final = 8
"""The maximum number of clusters that an explanation lists."""


def tree_costs_of(job: Job, file: JobFile, node_table: NodeTable, extra_nodes: Iterable[str] = ()) -> TreeCosts:
    """Build the cost model for trees over the job's assigned nodes and `extra_nodes`."""
    names = sorted({*extra_nodes, *(assignment.node for assignment in job.assignments)})
    node_profiles = by_cost.node_profiles(names, node_table.by_name)
    # The bytes and FLOPs of one round. `job.blocks` has what a worker measured of the layers of a user's own model.
    work, _ = round_work(file, len(job.roster), job.blocks)
    return TreeCosts(work, node_profiles, job.roster, convert(file.method.get("costs", {}), LinkCosts))


def current_tree(job: Job, costs: TreeCosts) -> Parents | None:
    """Return the tree of the job's assignments, or None if recovery has put a node both above and below another."""
    assignments = job.assignment_index.by_task
    tree_assignments = sorted(
        (assignment for assignment in job.assignments if assignment.binding != "free"),
        key=lambda assignment: assignment.layer,
    )
    parents = {
        assignment.node: parent_node
        for assignment in tree_assignments
        if (parent_node := assignments[assignment.parent or job.root].node) != assignment.node
    }
    # This drops the nodes that have no data at or below them, and gives None for a cycle.
    return costs.pruned_tree(parents | {assignments[job.root].node: ""})


def best_tree(
    job: Job, file: JobFile, node_table: NodeTable, busy_nodes: Mapping[str, str]
) -> tuple[Parents, float, float | None]:
    """Search for the best tree of a job that already has assignments.

    Returns:
        The best tree, its objective value, and that of the current tree (None if that is not a valid tree).
    """
    root = job.assignment_index.by_task[job.root]
    placement = file.placement or PlacementSection()
    root_needs = needs_of_task(job, root)
    head_needs = TaskNeeds(HEAD_ROLE, "tree", job.memory_needs.get(HEAD_ROLE, 0), constraints_of(file, HEAD_ROLE))

    def can_take(node: Node, task: TaskNeeds) -> bool:
        # A node that already runs a task of this role is not asked for the role's memory again.
        runs_role = any(assignment.role == task.role for assignment in job.assignment_index.on_node(node.node))
        return not refusals(node, replace(task, memory_bytes=0) if runs_role else task, job, busy_nodes)

    data_nodes = set(job.roster)
    root_candidates = [
        node
        for node in node_table
        if node.node != root.node and can_take(node, root_needs) and _may_move_root(file, root)
    ]

    def root_sort_key(node: Node) -> tuple[Any, ...]:
        bandwidth_and_latency = tree.connectivity_sort_key(node)[:2]
        return bandwidth_and_latency, node_selection.node_sort_key(node, data_nodes)

    roots = [root.node, *(node.node for node in sorted(root_candidates, key=root_sort_key))]
    heads = [node.node for node in node_table if can_take(node, head_needs)]
    costs = tree_costs_of(job, file, node_table, [*roots, *heads])
    current = current_tree(job, costs)
    best = TreeSearch(costs, placement, roots, heads).best_tree(current)

    def price(parents: Parents) -> float:
        return objective_value(costs.cost(parents)[0], placement)

    return best, price(best), price(current) if current else None


def _may_move_root(file: JobFile, root: Assignment) -> bool:
    """Whether the search may put the root on another node.

    A root that evaluates on its node's local files would measure something else on another node, so it moves only if
    the job's `placement` section names its role.
    """
    evaluates_local_data = file.evaluation.at_root and (file.data.local or file.learner is not UNSET)
    return not evaluates_local_data or (file.placement is not None and root.role in file.placement.roles)


def assign_tree(job: Job, parents: Parents, node_table: NodeTable) -> None:
    """Assign the heads of this tree, and set each task's parent. A head that keeps its node and layer keeps its task.

    A head's layer is its height in the tree, from 1. Its `home` is the (site, tier) to which it belongs.

    Heads normally have no checkpoint replicas, because a replica would often cross the very links that the tree avoids.
    The replacement of a lost head asks its members again. Only with compression is a replica small enough.
    """
    root = next(iter(parents))
    # The plan lists the heads. It gives the parent of each head and of each slot as an index into that list.
    tree_plan = tree.plan_tree(
        Topology(parents={name: head or name for name, head in parents.items()}),
        job.roster,
        node_table.by_name,
        (),
        root,
    )
    old_heads = {
        (assignment.node, assignment.layer): assignment
        for assignment in job.assignments
        if assignment.binding == "tree"
    }
    used_task_ids = {assignment.task for assignment in job.assignments}
    heads = []
    for head in tree_plan.heads:
        if (assignment := old_heads.get((head.node, head.layer))) is None:
            task = next(
                name for number in count(1) if (name := f"{HEAD_ROLE}-{head.layer}-{number}") not in used_task_ids
            )
            assignment = Assignment(
                task,
                HEAD_ROLE,
                -1,  # no slot
                head.node,
                *head.home,
                home=head.home,
                layer=head.layer,
                stateful=job.is_compressed,  # whether it has checkpoints, and so replicas
            )
            used_task_ids.add(task)
        heads.append(assignment)
    task_ids = [*(assignment.task for assignment in heads), job.root]  # so that index tree.ROOT, -1, is the root
    for assignment, head in zip(heads, tree_plan.heads, strict=True):
        assignment.parent = task_ids[head.parent]
    for assignment in job.assignments:
        if assignment.slot >= 0:
            assignment.parent = task_ids[tree_plan.parents[assignment.slot]]
        elif assignment.binding == "tree" and assignment.task not in task_ids:
            job.replica_holders.pop(assignment.task, None)
            job.checkpoints.pop(assignment.task, None)
    job.assignments = sorted(
        [*heads, *(assignment for assignment in job.assignments if assignment.binding != "tree")],
        key=lambda assignment: (assignment.slot, assignment.role),
    )


def assign_first_tree(job: Job, file: JobFile, node_table: NodeTable, taken: Mapping[str, str]) -> None:
    """Replace the initial star of a job that has not started with the best tree.

    `taken` maps each occupied node to the other job that occupies it.
    """
    parents, _, _ = best_tree(job, file, node_table, taken)
    root = job.assignment_index.by_task[job.root]
    if (node := node_table.get(next(iter(parents)))) is not None:
        root.place_on(node)
    assign_tree(job, parents, node_table)
    # `tree_view` is the version of the placement in which the tree was formed. UNSET keeps the tree from changing.
    job.tree_view = UNSET if key_that_pins_tree(file) else 0


def explain_tree(job: Job, file: JobFile, node_table: NodeTable) -> tuple[str, ...]:
    """Return sentences that explain the tree of a placed job, or () if its topology is not automatic."""
    if file.topology != "auto":
        return ()
    costs = tree_costs_of(job, file, node_table)
    if (parents := current_tree(job, costs)) is None:
        return ()
    root = next(iter(parents))
    placement = file.placement or PlacementSection()
    clusters = grouped((head, name) for name, head in parents.items())
    heads = [head for head in clusters if head not in ("", root)]
    tree_cost, _ = costs.cost(parents)
    lines = [
        f"chosen for {placement.objective}, with the root on {root}: a round takes {_format_cost(tree_cost)} (modelled)"
    ]
    if heads:
        star = {root: ""} | {name: root for name in job.roster if name != root}
        star_cost, _ = costs.cost(star)
        lines.append(f"a star would take {_format_cost(star_cost)}")
    else:
        # That is, no cluster has lowered the cost.
        lines.append("it is a star, because no cluster has paid so far")
    for head in heads[:MAX_CLUSTERS_SHOWN]:
        link_kinds = sorted({_LINK_DESCRIPTIONS[costs.hop(name, head).kind] for name in clusters[head]})
        lines.append(
            f"{head} averages {format_list(sorted(clusters[head]), 6)} over {' and '.join(link_kinds)}, "
            f"for {parents[head]}"
        )
    if len(heads) > MAX_CLUSTERS_SHOWN:
        lines.append(f"and {len(heads) - MAX_CLUSTERS_SHOWN} more clusters")
    if costs.lan_sites:  # the sites that are modelled as a local network behind one uplink
        lines.append(
            f"assumed: each site shares an uplink of {costs.assumed_links.up_bytes_s / 1e6:.3g} MB/s (method.costs)"
        )
    _, is_size_known = round_work(file, len(job.roster), job.blocks)
    if not is_size_known:
        lines.append(
            f"assumed: a model of {costs.work.model_bytes / 1e6:g} MB, because the coordinator does not know its size"
        )
    margin, hold_s = placement.hysteresis()
    if blocking_key := key_that_pins_tree(file):
        lines.append(f"a job with {blocking_key} keeps its first tree")
    else:
        lines.append(f"the tree changes if another is {100 * margin:g} % cheaper for {hold_s:g} s")
    return tuple(lines)


_LINK_DESCRIPTIONS: Final = {"direct": "direct links", "site": "their site's network", "broker": "the broker"}


def _format_cost(cost: Cost) -> str:
    return f"{cost.seconds:.3g} s, {cost.joules:.3g} J and {cost.bytes / 1e6:.3g} MB of uplink"
