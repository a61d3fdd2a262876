"""The nodes that `nodes.select` gives the data slots, the ranking of nodes for a free task by tier, and the seats that follow. Pure.

No hidden minimum: without a cloud node the best node without data takes the free tasks, and without any of those a data node does.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from fog_common.ids import TIERS
from fog_coordinator.planning.free_tasks import FreeTask
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.method import Method
from fog_learning.job.sections import Nodes


def matching_nodes(nodes: Nodes, fleet: Iterable[Node]) -> list[Node]:
    """Known nodes that the job's `nodes.select` admits, in order of their names."""
    select, names = nodes.select, set(nodes.select.names)
    return [
        node
        for node in fleet
        if (node.node in names if names else not select.tier or node.profile.tier in select.tier)
        and (not select.site or node.profile.site in select.site)
        and (not select.labels or select.labels.items() <= node.labels.items())
    ]


def choose_roster(nodes: Nodes, usable: Sequence[Node], busy_nodes: Collection[str]) -> tuple[list[str], str | None]:
    """(node of each slot, None), or ([], what is missing). usable: nodes that match `nodes` and may take a slot. Named ones need not be known."""
    if nodes.select.names and nodes.count is None:
        return list(nodes.select.names), None
    if nodes.count is None:
        return (
            ([node.node for node in usable], None)
            if usable
            else ([], f"no node online that is {describe_selector(nodes)}")
        )
    if len(usable) < nodes.count:
        return [], f"{len(usable)} of {nodes.count} nodes that are {describe_selector(nodes)}"
    chosen = sorted(usable, key=lambda node: (not node.online, node.node in busy_nodes, node.node))
    return sorted(node.node for node in chosen[: nodes.count]), None


def describe_selector(nodes: Nodes) -> str:
    """'of tier thing or edge, of site hall-2': what nodes.select asks for, for a person."""
    select = nodes.select
    parts = (
        [f"named {', '.join(select.names)}"]
        if select.names
        else [f"of tier {' or '.join(select.tier)}"]
        if select.tier
        else []
    )
    if select.site:
        parts.append(f"of site {' or '.join(select.site)}")
    parts += [f"labelled {key}={value}" for key, value in (select.labels or {}).items()]
    return ", ".join(parts) or "of any kind"


def best_node(
    candidates: Iterable[Node], data_nodes: Collection[str], replica_holder: str = "", site: str = ""
) -> Node | None:
    """The node for a free task: of `site` (where it is now), then by `node_sort_key`. None if there is no candidate."""
    data_nodes = set(data_nodes)
    return min(
        candidates,
        key=lambda node: (bool(site) and node.profile.site != site, *node_sort_key(node, data_nodes, replica_holder)),
        default=None,
    )


def node_sort_key(
    node: Node, data_nodes: Collection[str], replica_holder: str = "", task_count: int = 0
) -> tuple[Any, ...]:
    """Sorts the best node for a free task first: tier cloud, then nodes without data, the mightiest tier, torch, `replica_holder` (it has the task's
    newest Save), the fewest free tasks of the job, most free memory."""
    profile = node.profile
    return (
        profile.tier != "cloud",
        node.node in data_nodes,
        -TIERS.index(profile.tier) if profile.tier in TIERS else 0,
        not profile.torch,
        node.node != replica_holder,
        task_count,
        -profile.memory_free_bytes,
        node.node,
    )


def build_assignments(
    method: Method,
    tasks: Sequence[FreeTask],
    nodes: list[str],
    nodes_by_name: Mapping[str, Node],
    node_by_task: Mapping[str, Node],
) -> list[Assignment]:
    """One seat per task; tasks: the free ones, places: their nodes. Ids of data tasks: role-slot. Those of the tree: placement.tree."""
    result: list[Assignment] = []
    root = next(role for role in method.roles if role.name == method.root)
    root_task = (
        f"{root.name}-0"
        if root.bound == "slot"
        else next((task.task for task in tasks if task.role.name == root.name), root.name)
    )
    for role in method.roles:
        if role.bound == "slot":
            for slot, name in enumerate(nodes):
                result.append(data_assignment(role.name, slot, name, nodes_by_name.get(name), role.stateful, root_task))
    for task in tasks:
        node, role = node_by_task[task.task], task.role
        result.append(
            Assignment(
                task.task,
                role.name,
                -1,
                node.node,
                node.profile.site,
                node.profile.tier,
                role.stateful,
                root_task,
                index=task.index,
            )
        )
    for assignment in result:
        if assignment.task == root_task:
            assignment.parent = ""
    return sorted(result, key=lambda assignment: (assignment.slot, assignment.role, assignment.index))


def data_task_id(role: str, slot: int) -> str:
    """Id of the task of a role that is bound to slots."""
    return f"{role}-{slot}"


def data_assignment(
    role: str, slot: int, node: str, known_node: Node | None, stateful: bool, parent: str
) -> Assignment:
    """A node that was never seen gets the first tier and site that it announces."""
    site, tier = (known_node.profile.site, known_node.profile.tier) if known_node else ("home", "edge")
    return Assignment(data_task_id(role, slot), role, slot, node, site, tier, stateful=stateful, parent=parent)
