"""Derives the nodes of a simulated fleet from a file (`fogctl sim --topology FILE`) or from a job's `topology`.

A job's `topology` is its aggregation tree, whose leaves hold the data and whose inner nodes each combine the updates of
a cluster of children. A topology file looks like this:

    groups:                                     # names: thing-001 …, edge-01 …, fog-1 …
      - {tier: thing, sites: 50, per_site: 9}   # site-1 … site-50
      - {tier: edge, sites: 50}                 # one at each of the same sites
      - {tier: fog, sites: [hub-1, hub-2]}
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta, Struct

from fog_common.config import load
from fog_common.errors import ConfigError
from fog_common.ids import TIERS, Id
from fog_common.wire.types import StrictStruct
from fog_learning.job.sections import MAX_NODES, JobFile, Layer

PositiveCount = Annotated[int, Meta(ge=1, le=100_000)]
DEFAULT_CLUSTER_SIZE = 10
"""Members of a cluster if the job's topology gives no size."""


class NodeSpec(Struct, frozen=True):
    """One node other than cloud-1, which always exists."""

    name: str
    tier: str
    site: str


class Group(StrictStruct):
    """Nodes of one tier, with the same number at every site."""

    tier: Literal["thing", "edge", "fog", "cloud"]
    """The tier of the group's nodes. They are named after it, as in `edge-1`."""
    sites: PositiveCount | list[Id] = 1
    """The names of the sites, or their number, in which case they are called `site-1`, `site-2` and so on."""
    per_site: PositiveCount = 1
    """The number of the group's nodes at each site."""


class Shape(StrictStruct):
    """The content of a `--topology` file."""

    groups: list[Group]
    """The simulated nodes, in groups of one tier each. The node `cloud-1` always exists as well."""


def load_shape(path: Path) -> list[NodeSpec]:
    """Read the nodes of a `--topology` file, or raise ConfigError with the file, line and key of the mistake."""
    return nodes_of_groups(load(path, Shape).groups)


def _check_count(nodes: int) -> None:
    if nodes > MAX_NODES:
        raise ConfigError(f"{nodes} nodes are too many to simulate; use at most {MAX_NODES}, in all sites together")


def nodes_of_groups(groups: Sequence[Group]) -> list[NodeSpec]:
    """Return the nodes of these groups, with the lowest tier first, or raise ConfigError if they are too many."""
    _check_count(
        sum(each.per_site * (each.sites if isinstance(each.sites, int) else len(each.sites)) for each in groups)
    )
    sites: dict[str, list[str]] = {}
    for group in groups:
        if isinstance(group.sites, int):
            names = [f"site-{number}" for number in range(1, group.sites + 1)]
        else:
            names = group.sites
        sites.setdefault(group.tier, []).extend(site for site in names for _ in range(group.per_site))
    return _name_nodes(sites)


def flat_fleet(nodes: int, tier: str = "edge", site: str = "home") -> list[NodeSpec]:
    """Return nodes of one tier at one site, named node-1, node-2 and so on."""
    _check_count(nodes)
    digits = len(str(nodes))
    return [NodeSpec(f"node-{index:0{digits}d}", tier, site) for index in range(1, nodes + 1)]


def shape_for(job: JobFile, nodes: int) -> list[NodeSpec]:
    """Return `nodes` data nodes and the inner nodes that the job's topology needs.

    A job without a topology gets a flat fleet. If the topology lists `parents`, those determine all nodes, and
    ConfigError is raised if they name only cloud-1.
    """
    _check_count(nodes)
    topology = job.specified_topology  # empty for `topology: auto`
    if topology.parents:
        return _from_parents(topology.parents, _leaf_tier(job))
    if topology.layers:
        return _from_layers(topology.layers, _leaf_tier(job), nodes)
    return flat_fleet(nodes)


def _leaf_tier(job: JobFile) -> str:
    """Return the lowest of the tiers from which the job selects its data nodes."""
    return min(job.nodes.select.tier, key=TIERS.index, default="edge")


def _name_nodes(sites_by_tier: dict[str, list[str]]) -> list[NodeSpec]:
    return [
        NodeSpec(f"{tier}-{index:0{len(str(len(sites)))}d}", tier, site)
        for tier in TIERS
        if (sites := sites_by_tier.get(tier))
        for index, site in enumerate(sites, 2 if tier == "cloud" else 1)  # cloud-1 always exists
    ]


def _from_layers(layers: list[Layer], leaf_tier: str, nodes: int) -> list[NodeSpec]:
    """Return `nodes` leaves, with one site for each cluster of them, and the inner nodes of each layer of the tree."""
    size = layers[0].size or DEFAULT_CLUSTER_SIZE
    cluster_count = math.ceil(nodes / size)
    sites: dict[str, list[str]] = {leaf_tier: [f"site-{1 + index * cluster_count // nodes}" for index in range(nodes)]}
    for layer_index, layer in enumerate(layers):
        if layer_index:
            cluster_count = math.ceil(cluster_count / (layer.size or DEFAULT_CLUSTER_SIZE))
        # `on` is the tier of the nodes that lead the clusters. With "member", a child leads, so no node is added.
        if layer.on != "member":
            prefix = "site" if layer_index == 0 else f"{layer.on}-site"
            sites.setdefault(layer.on, []).extend(f"{prefix}-{number}" for number in range(1, cluster_count + 1))
    return _name_nodes(sites)


def _from_parents(parents: dict[str, str], leaf_tier: str) -> list[NodeSpec]:
    """Derive the nodes from a mapping of children to parents.

    The leaves hold the data, a parent's tier follows from its height in the tree, and each bottom-level cluster is a
    site.
    """
    inner_nodes = set(parents.values())
    height = dict.fromkeys(parents.keys() - inner_nodes, 0)
    while unresolved := (parents.keys() | inner_nodes) - height.keys():
        for name in sorted(unresolved):
            children = [child for child, parent in parents.items() if parent == name]
            if all(child in height for child in children):
                height[name] = 1 + max(height[child] for child in children)
    # The inner nodes get the tiers between the leaves and the cloud. In a taller tree, the highest of those repeats.
    upper_tiers = TIERS[TIERS.index(leaf_tier) + 1 : -1] or ("fog",)
    nodes = []
    for name in sorted(height, key=lambda name: (height[name], name)):
        if name == "cloud-1":
            continue
        node_height = height[name]
        if node_height == 0 and parents[name] != "cloud-1":
            site = parents[name]
        elif node_height > 1:
            site = f"{name}-site"[-32:].lstrip("-")  # an id has at most 32 characters
        else:
            site = name
        tier = upper_tiers[min(node_height, len(upper_tiers)) - 1] if node_height else leaf_tier
        nodes.append(NodeSpec(name, tier, site))
    if not nodes:
        raise ConfigError("topology.parents names no node beside cloud-1; there is nothing to simulate")
    return nodes
