"""Selects the nodes for a new job, and builds its assignments.

No tier is required for a free task: without a cloud node it goes to the best node without data, and failing that to a
data node. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from msgspec import UNSET

from fog_common.ids import TIERS
from fog_coordinator.planning.free_tasks import FreeTask
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.method import Method
from fog_learning.data.known import BUILT_IN_NAMES
from fog_learning.job.pretrained import is_numpy_model
from fog_learning.job.sections import JobFile, Nodes


def matching_nodes(nodes: Nodes, fleet: Iterable[Node]) -> list[Node]:
    """Return those of the known nodes (`fleet`) that the job's `nodes.select` matches, in the order given.

    If the job lists names, its tiers are ignored.
    """
    select = nodes.select
    names = set(nodes.select.names)
    return [
        node
        for node in fleet
        if (node.node in names if names else not select.tier or node.profile.tier in select.tier)
        and (not select.site or node.profile.site in select.site)
        and (not select.labels or select.labels.items() <= node.labels.items())
    ]


def nodes_lacking_data(file: JobFile, method: Method, matching: Sequence[Node]) -> set[str]:
    """Return the names of the matching nodes that get no slot, because only others have the job's data set.

    If none has announced it, none is left out: the workers may still find it, or else they say where they have looked.
    """
    needs_files = method.reads_data and file.learner is UNSET and file.data.name not in BUILT_IN_NAMES
    # A view may name another data set, and a job that retrains may have only the examples that a node has captured.
    if not needs_files or file.nodes.select.names or file.data.views or file.retrain:
        return set()
    lacking = {node.node for node in matching if file.data.name not in node.profile.datasets}
    return lacking if len(lacking) < len(matching) else set()


def choose_roster(nodes: Nodes, usable: Sequence[Node], busy_nodes: Collection[str]) -> tuple[list[str], str | None]:
    """Return (the node of each slot, None), or ([], the reason why there are too few nodes).

    `usable` are the matching nodes that may take a slot. Nodes that the job lists by name need not be known yet. If
    more are usable than needed, those that are online come first, and then those that no other job occupies
    (`busy_nodes`).
    """
    if nodes.select.names and nodes.count is None:
        return list(nodes.select.names), None
    if nodes.count is None:
        if not usable:
            return [], f"no node online that is {describe_selector(nodes)}"
        return [node.node for node in usable], None
    if len(usable) < nodes.count:
        return [], f"{len(usable)} of {nodes.count} nodes that are {describe_selector(nodes)}"
    chosen = sorted(usable, key=lambda node: (not node.online, node.node in busy_nodes, node.node))
    return sorted(node.node for node in chosen[: nodes.count]), None


def describe_selector(nodes: Nodes) -> str:
    """Describe `nodes.select` for the user, as in 'of tier thing or edge, of site hall-2'."""
    select = nodes.select
    parts = []
    if select.names:
        parts.append(f"named {', '.join(select.names)}")
    elif select.tier:
        parts.append(f"of tier {' or '.join(select.tier)}")
    if select.site:
        parts.append(f"of site {' or '.join(select.site)}")
    parts += [f"labelled {key}={value}" for key, value in (select.labels or {}).items()]
    return ", ".join(parts) or "of any kind"


def only_data_node(job: Job) -> str | None:
    """Return the node that should also combine the results, because nothing of its data need then leave it.

    That holds for the models that train without torch, whose server is small, unless the job says where tasks run.
    """
    is_left_open = job.method == "fedavg" and job.spec.get("placement") is None
    return job.roster[0] if len({*job.roster}) == 1 and is_left_open and is_numpy_model(job.spec["model"]) else None


def best_node(
    candidates: Iterable[Node], data_nodes: Collection[str], replica_holder: str = "", site: str = ""
) -> Node | None:
    """Return the best node for a free task, or None.

    The task's current `site` comes first, then `node_sort_key` decides.
    """
    data_nodes = set(data_nodes)
    return min(
        candidates,
        key=lambda node: (bool(site) and node.profile.site != site, *node_sort_key(node, data_nodes, replica_holder)),
        default=None,
    )


def node_sort_key(
    node: Node, data_nodes: Collection[str], replica_holder: str = "", task_count: int = 0
) -> tuple[Any, ...]:
    """Return a key that sorts the best node for a free task first.

    In order, it prefers the cloud tier, nodes without data, a higher tier, nodes with torch, the `replica_holder`
    (which has the task's newest checkpoint), fewer free tasks of this job (`task_count`), and more free memory.
    """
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
    """Build the assignments of the data tasks on `nodes`, and of the free `tasks` on their nodes in `node_by_task`.

    Every task gets the root as its parent. The inner nodes of an aggregation tree are added later by `placement.tree`.
    """
    root = method.role(method.root)
    if root.bound == "slot":  # the role has a data task for each slot
        root_task = f"{root.name}-0"
    else:
        root_task = next((task.task for task in tasks if task.role.name == root.name), root.name)
    assignments = [
        data_assignment(role.name, slot, name, nodes_by_name.get(name), role.stateful, root_task)
        for role in method.roles
        if role.bound == "slot"
        for slot, name in enumerate(nodes)
    ]
    for task in tasks:
        assignment = Assignment(
            task.task, task.role.name, -1, "", "", "", task.role.stateful, root_task, index=task.index
        )
        assignment.place_on(node_by_task[task.task])
        assignments.append(assignment)
    for assignment in assignments:
        if assignment.task == root_task:
            assignment.parent = ""
    return sorted(assignments, key=lambda assignment: (assignment.slot, assignment.role, assignment.index))


def data_task_id(role: str, slot: int) -> str:
    """Return the id of the task that runs this role for a data slot."""
    return f"{role}-{slot}"


def data_assignment(
    role: str, slot: int, node: str, known_node: Node | None, stateful: bool, parent: str
) -> Assignment:
    """Build a data task's assignment.

    For a node that was never seen, site and tier are the defaults, "home" and "edge", until it announces its own.
    """
    site, tier = (known_node.profile.site, known_node.profile.tier) if known_node else ("home", "edge")
    return Assignment(data_task_id(role, slot), role, slot, node, site, tier, stateful=stateful, parent=parent)
