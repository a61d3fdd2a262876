"""Builds a job's aggregation tree: which nodes head clusters, and which cluster each node belongs to. Does no I/O.

The leaves are the slots. The tree comes from one of three sources:

- `topology.parents` names every inner node.
- `topology.layers` gives the tier of each layer's heads (`on`) and the size of its clusters.
- Otherwise it follows from what the nodes announced. Every tier between the data nodes and the cloud becomes a layer.
  If members of several sites would report to the root, each site gets its own head, so that device-to-device traffic
  stays inside a site.

Where possible, a cluster holds nodes of one site. Its head is the best-connected eligible node, and the clusters of a
layer are spread over the heads. A single member forms no cluster, and joins the next layer up.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from msgspec import Struct, convert

from fog_common.ids import CLOUD_SITE, TIERS
from fog_common.wire.text import format_count
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.method import Role
from fog_learning.job.sections import Layer, Topology

ROOT: Final = -1
"""Stands for the root where an index into `Tree.heads` is expected."""
MEMBER: Final = "member"
"""Given in place of a tier, this means that each cluster of the layer is headed by one of its own members."""


class Head(Struct):
    """An inner node of the tree."""

    node: str
    layer: int
    """Its height in the tree. Layer 1 is the lowest, directly above the data nodes."""
    home: tuple[str, str]
    """The (site, tier) where the head belongs, which is preferred when its task has to move."""
    parent: int = ROOT
    """Its parent's index in `Tree.heads`, or ROOT."""


class LayerShortage(Struct, frozen=True):
    """A layer of `topology.layers` that the available nodes cannot satisfy."""

    head_tier: str
    """The tier of the missing heads, or MEMBER. It is empty if members are missing instead."""
    text: str
    """The message, such as 'layers[1]: 0 nodes of tier fog may head its clusters, 1 is needed'."""


class Tree(Struct):
    """A planned aggregation tree, before its heads are turned into assignments."""

    heads: list[Head]
    parents: list[int]
    """For each data slot, its head's index in `heads`, or ROOT."""
    shortage: LayerShortage | None = None
    """The first layer that cannot be built, if any."""
    max_clusters: dict[str, int] = {}
    """How many clusters each node has the capacity to head. A node that is not listed has no limit."""
    headless_clusters: int = 0
    """The number of clusters that no node has the capacity to head. Their members join the next layer up."""

    def can_head_another(self, node: Node) -> bool:
        """Whether the node may head one more cluster."""
        limit = self.max_clusters.get(node.node)
        # The test of the total only saves counting.
        return limit is None or len(self.heads) < limit or sum(head.node == node.node for head in self.heads) < limit


class _Member(Struct):
    """Something that a layer groups into clusters: a data slot, or the head of a lower cluster."""

    node: str
    site: str
    slot: int = -1
    head: int = -1
    """The index in `Tree.heads`, or -1 for a slot."""


def connectivity_sort_key(node: Node) -> tuple[Any, ...]:
    """Return a key that sorts the best-connected node first.

    It compares bandwidth, round-trip time, mains power, memory and name, in that order. Unmeasured values sort last.
    """
    profile = node.profile
    rtt = profile.rtt_s if profile.rtt_s is not None else float("inf")
    return (-(profile.bandwidth_bytes_s or 0.0), rtt, profile.battery is not None, -profile.memory_bytes, node.node)


# -- building a tree -----------------------------------------------------------------------


def plan_tree(
    topology: Topology,
    roster: Sequence[str],
    nodes: Mapping[str, Node],
    usable: Collection[str],
    root: str,
    max_clusters: Mapping[str, int] = {},
) -> Tree:
    """Build the tree, layer by layer from the data nodes upwards.

    Args:
        topology: The job's `topology` section. The heads that `parents` names are used whatever `usable` and
            `max_clusters` say.
        usable: The nodes that may head a cluster.
        max_clusters: How many clusters each node may head, where that is limited.

    Returns:
        The tree. It is incomplete if its `shortage` is set.
    """
    if topology.parents:
        return _tree_from_parents(topology.parents, roster, nodes, root)
    tree = Tree([], [ROOT] * len(roster), max_clusters=dict(max_clusters))
    pending_members = [
        _Member(name, nodes[name].profile.site if name in nodes else "home", slot=slot)  # the default site's name
        for slot, name in enumerate(roster)
    ]
    candidates = [nodes[name] for name in sorted(usable) if name in nodes and name != root]
    layers = topology.layers if topology.layers is not None else _layers_from_tiers(roster, nodes, candidates)
    for layer_number, layer in enumerate(layers, 1):
        if topology.layers is not None:
            tree.shortage = _layer_shortage(pending_members, layer, layer_number, candidates)
            if tree.shortage is not None:
                return tree
        pending_members = _build_layer(tree, pending_members, layer, layer_number, candidates)
        if topology.layers is not None and tree.headless_clusters:
            head_count = sum(head.layer == layer_number for head in tree.heads)
            tree.shortage = LayerShortage(
                layer.on,
                f"layers[{layer_number - 1}]: "
                f"{head_count} of {head_count + tree.headless_clusters} clusters have a head that has room",
            )
            return tree
    if topology.layers is None and len({member.site for member in pending_members}) > 1:
        _add_site_heads(tree, pending_members, candidates, len(layers) + 1)
    return tree


def _layers_from_tiers(roster: Sequence[str], nodes: Mapping[str, Node], candidates: Iterable[Node]) -> list[Layer]:
    """Return a layer for edge and for fog, if that tier has candidates and lies above the lowest tier with data."""
    lowest_data_tier = min((tier_rank(nodes[name].profile.tier) for name in roster if name in nodes), default=0)
    available_tiers = {node.profile.tier for node in candidates}
    return [
        Layer(on=tier) for tier in ("edge", "fog") if tier in available_tiers and tier_rank(tier) > lowest_data_tier
    ]


def tier_rank(tier: str) -> int:
    return TIERS.index(tier) if tier in TIERS else 0


def _layer_shortage(
    pending_members: Sequence[_Member], layer: Layer, layer_number: int, candidates: Sequence[Node]
) -> LayerShortage | None:
    """Return why a layer that the job asks for cannot have any cluster, or None if it can."""
    name = f"layers[{layer_number - 1}]"
    if len(pending_members) < 2:
        return LayerShortage(
            "",
            f"{name}: {format_count(len(pending_members), 'member')}, 2 are needed for a cluster",
        )
    member_nodes = {member.node for member in pending_members}
    if layer.on == MEMBER and not any(node.node in member_nodes for node in candidates):
        return LayerShortage(MEMBER, f"{name}: 0 of {len(member_nodes)} members may head a cluster, 1 is needed")
    if layer.on != MEMBER and not any(node.profile.tier == layer.on for node in candidates):
        return LayerShortage(layer.on, f"{name}: 0 nodes of tier {layer.on} may head its clusters, 1 is needed")
    return None


def _build_layer(
    tree: Tree, pending_members: list[_Member], layer: Layer, layer_number: int, candidates: Sequence[Node]
) -> list[_Member]:
    """Add a layer of clusters to the tree. Return the next layer's members: the new heads and those left over."""
    heads = sorted((node for node in candidates if node.profile.tier == layer.on), key=connectivity_sort_key)
    next_layer: list[_Member] = []
    unclustered: list[_Member] = []
    clusters_headed = Counter[str]()
    for site in sorted({member.site for member in pending_members}):
        group = [member for member in pending_members if member.site == site]
        local_heads = [node for node in heads if node.profile.site == site]
        # In the lowest layer each site forms its own clusters, even if their heads are at another site.
        if len(group) > 1 and (local_heads or layer_number == 1 or not heads):
            next_layer += _form_clusters(
                tree, group, layer, layer_number, local_heads or heads, bool(local_heads), candidates, clusters_headed
            )
        else:
            unclustered += group
    if heads and len(unclustered) > 1:  # members with no head in their site are clustered across sites
        next_layer += _form_clusters(tree, unclustered, layer, layer_number, heads, True, candidates, clusters_headed)
    else:
        next_layer += unclustered
    return next_layer


def _form_clusters(
    tree: Tree,
    pending_members: list[_Member],
    layer: Layer,
    layer_number: int,
    heads: Sequence[Node],
    use_all_heads: bool,
    candidates: Sequence[Node],
    clusters_headed: Counter[str],
) -> list[_Member]:
    """Group these members into clusters, and return the members of the next layer.

    If the layer sets no size, they are spread over all heads when `use_all_heads` is true, and otherwise form one
    cluster. Without `heads`, a member that is among the `candidates` heads each cluster. `clusters_headed` counts the
    clusters of each head in this layer, and is updated.
    """
    if layer.size:
        cluster_count = -(-len(pending_members) // layer.size)  # rounded up
    elif use_all_heads and heads:
        cluster_count = max(1, min(len(heads), len(pending_members) // 2))
    else:
        cluster_count = 1
    next_layer = []
    for members in _split_evenly(pending_members, cluster_count):
        if len(members) < 2:
            next_layer += members
            continue
        member_nodes = {member.node for member in members}
        eligible = heads or [node for node in candidates if node.node in member_nodes]
        possible_heads = [node for node in eligible if tree.can_head_another(node)]
        if not possible_heads:
            tree.headless_clusters += 1
            next_layer += members
            continue
        node = min(
            possible_heads,
            key=lambda candidate: (clusters_headed[candidate.node], connectivity_sort_key(candidate)),
        )
        clusters_headed[node.node] += 1
        next_layer.append(_add_head(tree, members, node, layer_number))
    return next_layer


def _add_head(tree: Tree, members: Iterable[_Member], node: Node, layer_number: int) -> _Member:
    index = len(tree.heads)
    tree.heads.append(Head(node.node, layer_number, (node.profile.site, node.profile.tier)))
    for member in members:
        if member.slot >= 0:
            tree.parents[member.slot] = index
        else:
            tree.heads[member.head].parent = index
    return _Member(node.node, node.profile.site, head=index)


def _add_site_heads(tree: Tree, pending_members: list[_Member], candidates: Sequence[Node], layer_number: int) -> None:
    """Give the remaining members of each site a head, the best connected among them."""
    for site in sorted({member.site for member in pending_members} - {CLOUD_SITE}):
        members = [member for member in pending_members if member.site == site]
        member_nodes = {member.node for member in members}
        possible_heads = [node for node in candidates if node.node in member_nodes and tree.can_head_another(node)]
        if len(members) > 1 and possible_heads:
            _add_head(tree, members, min(possible_heads, key=connectivity_sort_key), layer_number)


def _split_evenly(pending_members: list[_Member], cluster_count: int) -> list[list[_Member]]:
    """Cut into `cluster_count` runs whose sizes differ by at most one."""
    size, remainder = divmod(len(pending_members), cluster_count)
    boundaries = [i * size + min(i, remainder) for i in range(cluster_count + 1)]
    return [pending_members[start:stop] for start, stop in itertools.pairwise(boundaries)]


# -- a tree given by `topology.parents` ----------------------------------------------------


def named_root(topology: Topology, nodes: Mapping[str, Node]) -> str:
    """Return the node that the user chose for the root, or an empty string.

    That is the node at the top of `parents`, if there is only one and it is in the cloud.
    """
    top_nodes = sorted(set(topology.parents.values()) - topology.parents.keys())
    clouds = [name for name in top_nodes if name in nodes and nodes[name].profile.tier == "cloud"]
    return clouds[0] if len(top_nodes) == 1 and clouds else ""


def _tree_from_parents(parents: Mapping[str, str], roster: Sequence[str], nodes: Mapping[str, Node], root: str) -> Tree:
    """Build the tree that `topology.parents` describes.

    A parent heads a cluster only if a data node is below it. A data node that heads a cluster is also a member of it.
    """
    heads_in_tree = set(parents.values()) - {root}
    head_of = {name: name if name in heads_in_tree else parents.get(name, root) for name in roster}
    layer_of: dict[str, int] = {}
    for name in roster:
        head, height = head_of[name], 1
        while head in heads_in_tree:
            layer_of[head] = max(layer_of.get(head, 0), height)
            head, height = parents.get(head, root), height + 1
    order = sorted(layer_of, key=lambda name: (layer_of[name], name))
    index = {name: position for position, name in enumerate(order)}
    heads = []
    for name in order:
        known_node = nodes.get(name)
        home = (known_node.profile.site, known_node.profile.tier) if known_node else ("home", "edge")  # defaults
        heads.append(Head(name, layer_of[name], home, index.get(parents.get(name, root), ROOT)))
    return Tree(heads, [index.get(head_of[name], ROOT) for name in roster])


# -- assignments: the records that put each task on a node ---------------------------------


def add_tree_assignments(
    assignments: list[Assignment], roles: Sequence[Role], tree: Tree, root_task: str
) -> list[Assignment]:
    """Add a task of each of `roles` on every head, set the data tasks' parents, and return all assignments, sorted."""
    numbers = defaultdict[int, Iterator[int]](lambda: itertools.count(1))  # of the heads in each layer
    head_ids = [f"{head.layer}-{next(numbers[head.layer])}" for head in tree.heads]
    tasks = [*(f"{roles[0].name}-{head_id}" for head_id in head_ids), root_task]  # so that index ROOT is the root
    for assignment in assignments:
        if assignment.slot >= 0:
            assignment.parent = tasks[tree.parents[assignment.slot]]
    assignments += [
        Assignment(
            f"{role.name}-{head_id}",
            role.name,
            -1,  # no slot
            head.node,
            *head.home,
            stateful=role.stateful,  # whether it has checkpoints to replicate
            parent=tasks[head.parent],
            home=head.home,
            layer=head.layer,
        )
        for head_id, head in zip(head_ids, tree.heads, strict=True)
        for role in roles
    ]
    return sorted(assignments, key=lambda assignment: (assignment.slot, assignment.role))


def configured_topology(job: Job) -> Topology:
    """Return the job's `topology` section, or an empty one if it has none. See `JobFile.specified_topology`."""
    section = job.spec.get("topology")
    return convert(section, Topology) if isinstance(section, dict) else Topology()


def heads_with_data_warning(job: Job) -> str | None:
    """Return a warning if nodes that are heads because of their tier are also selected to train, or None."""
    head_tiers = {layer.on for layer in configured_topology(job).layers or ()}
    data_node_tiers = {assignment.node: assignment.tier for assignment in job.assignments if assignment.slot >= 0}
    heads = {
        assignment.node: assignment.tier
        for assignment in job.assignments
        if assignment.binding == "tree" and assignment.tier in head_tiers and assignment.node in data_node_tiers
    }
    if not heads:
        return None
    other_tiers = ", ".join(sorted(set(data_node_tiers.values()) - head_tiers, key=tier_rank))
    advice = f"; `nodes: {{select: {{tier: [{other_tiers}]}}}}` leaves them out" if other_tiers else ""
    return (
        f"the heads of tier {' and '.join(sorted(set(heads.values())))} also have data and train ({len(heads)} of "
        f"{len(data_node_tiers)} nodes){advice}"
    )


def parent_for_new_node(job: Job, site: str, tier: str, root_task: str) -> str:
    """Return the parent task for a data node that joins at this site.

    That is the head with most of the site's data nodes, preferring those of the same tier. Failing that it is any head
    at the site, and then the root.
    """
    # Only a head has a site in its `home`, which is (site, tier).
    heads_in_tree = {assignment.task for assignment in job.assignments if assignment.home[0]}
    member_counts = Counter(
        (assignment.tier != tier, assignment.parent)
        for assignment in job.assignments
        if assignment.slot >= 0 and assignment.site == site and assignment.parent in heads_in_tree
    )
    if member_counts:
        _, _, best_head = min((other_tier, -members, head) for (other_tier, head), members in member_counts.items())
        return best_head
    parents = {assignment.parent for assignment in job.assignments}
    return min(
        (each.task for each in job.assignments if each.home[0] == site and each.task in parents), default=root_task
    )


def choose_successor(job: Job, assignment: Assignment, candidates: Iterable[Node], replica_holder: str) -> Node | None:
    """Return the node that should take over a head's task, or None if there is no candidate.

    In order, it prefers the head's home site, its home tier, a node that heads no other cluster, the `replica_holder`
    (which has the newest checkpoint), and the best connection.
    """
    # Only a head has a site in its `home`.
    heads = {other.node for other in job.assignments if other.home[0] and other.task != assignment.task}
    site, tier = assignment.home

    def sort_key(node: Node) -> tuple[Any, ...]:
        profile = node.profile
        is_cloud_fallback = profile.tier == "cloud" and tier != "cloud"  # the cloud is the last resort
        return (
            is_cloud_fallback,
            profile.site != site,
            profile.tier != tier,
            node.node in heads,
            node.node != replica_holder,
            connectivity_sort_key(node),
        )

    return min(candidates, key=sort_key, default=None)
