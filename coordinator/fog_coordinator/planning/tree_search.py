"""Searches with bounded effort for a cheap aggregation tree for a federated job. Does no I/O.

A tree's price is its modelled cost under the job's objective, and pruning it drops the nodes that have no data at or
below them.

The search starts from a star (all nodes directly below the root) and from greedy clusterings for each likely root, then
from random trees, and improves each by local search.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from random import Random
from typing import Final

from msgspec.structs import replace

from fog_coordinator.planning.training_cost import objective_value
from fog_coordinator.planning.tree_cost import Parents, TreeCosts
from fog_learning.job.sections import PlacementSection

MAX_EFFORT: Final = 40_000
"""The budget of one search, roughly in trees priced times their nodes. It bounds the time for any number of nodes."""
MAX_START_ROOTS: Final = 8
"""The number of nodes that are tried as the root of a starting tree. With very many nodes, fewer are tried."""
RESTARTS: Final = 60
SMOOTHING: Final = 0.3
"""The weight of the trainers' mean time, added to that of the slowest.

Judged by the slowest alone, no single move would help when two clusters are equally slow.
"""


class TreeSearch:
    """A single search, which stops at the latest when it has used up MAX_EFFORT."""

    def __init__(
        self, costs: TreeCosts, placement: PlacementSection, roots: Sequence[str], heads: Collection[str]
    ) -> None:
        """`roots` are the nodes that may be the root, likeliest first, and `heads` those that may head a cluster."""
        self._costs = costs
        self._placement = placement
        self._roots = roots
        self._heads = set(heads)
        self._names = sorted(costs.profiles)
        self._effort_left = MAX_EFFORT
        self._tree_prices: dict[tuple[str | None, ...], float] = {}
        self._proposal_prices: dict[tuple[str | None, ...], float] = {}
        """The prices of trees before pruning. Most moves propose a tree that another move has proposed before."""
        self._visited: set[tuple[str | None, ...]] = set()
        self._best: tuple[tuple[float, float], Parents] = ((math.inf, 0.0), {})
        """((price, mean seconds of the trainers), tree) of the best tree so far."""

    def best_tree(self, current: Parents | None = None) -> Parents:
        """Return the best tree found, pruned by `TreeCosts.pruned_tree`. The `current` tree wins a tie."""
        # A tree's first key is its root. Nodes that the current tree lacks go directly below that.
        starts = [self.star(next(iter(current))) | current] if current else []
        # Pricing a tree costs about one unit of effort per node, so leave the budget for some 20 trees per root.
        root_count = max(1, min(MAX_START_ROOTS, MAX_EFFORT // 20 // len(self._names)))
        for root in self._roots[:root_count]:
            starts += [self.star(root), self._greedy_clusters(root, 0.0), self._greedy_clusters(root, 0.3)]
        for start in sorted(starts, key=self._price):
            self._local_search(start)
        rng = Random(0)
        for restart in range(RESTARTS):  # some gains need several moves at once
            if self._effort_left > 0:
                self._local_search(self._random_tree(self._roots[restart % len(self._roots)], rng))
        _, best_tree = self._best
        return best_tree

    def _random_tree(self, root: str, rng: Random) -> Parents:
        parents = {root: ""}
        inner_nodes = [root]
        for name in rng.sample(self._names, len(self._names)):
            if name != root:
                parents[name] = rng.choice(inner_nodes)
                if name in self._heads:
                    inner_nodes.append(name)
        return parents

    def star(self, root: str) -> Parents:
        return dict.fromkeys(self._names, root) | {root: ""}

    def is_allowed(self, tree: Parents) -> bool:
        """Whether the root and the heads of a pruned tree are eligible for those tasks."""
        root = next(iter(tree))
        return root in self._roots and set(tree.values()) - {"", root} <= self._heads

    def _price(self, parents: Parents) -> float:
        """Return the smoothed price, and record the tree if it is the best so far."""
        self._effort_left -= 1 + len(parents) // 4  # for the look-up; pricing a new tree is charged on top
        key = tuple(map(parents.get, self._names))
        if key not in self._proposal_prices:
            self._proposal_prices[key] = self._compute_price(parents)
        return self._proposal_prices[key]

    def _compute_price(self, parents: Parents) -> float:
        if (tree := self._costs.pruned_tree(parents)) is None or not self.is_allowed(tree):
            return math.inf
        key = tuple(map(tree.get, self._names))
        if key not in self._tree_prices:
            self._effort_left -= len(tree)
            cost, mean_s = self._costs.cost(tree)
            price = objective_value(cost, self._placement)
            self._tree_prices[key] = price + SMOOTHING * objective_value(replace(cost, seconds=mean_s), self._placement)
            self._best = min(self._best, ((price, mean_s), tree), key=lambda score_and_tree: score_and_tree[0])
        return self._tree_prices[key]

    def _greedy_clusters(self, root: str, min_rate_fraction: float) -> Parents:
        """Build clusters around a greedy dominating set of the graph of local links.

        All nodes of a site in `lan_sites` share a local network, and so are neighbours. A node may also declare direct
        network links to others, in its `effective_facts`. Those slower than `min_rate_fraction` of its fastest are
        ignored. Heads with more neighbours come first, and then those with a faster exchange (`hop`) with the root.
        """
        profiles = self._costs.profiles
        unclustered = set(self._costs.training_s) - {root}  # the keys of `training_s` are the nodes with data
        sites: dict[str, set[str]] = {site: set() for site in self._costs.lan_sites}
        # The nodes of such a site share one set object, so a node that adds itself becomes a neighbour of them all.
        neighbours = {name: sites.get(profile.effective_facts.site, set()) for name, profile in profiles.items()}
        for name, profile in profiles.items():
            neighbours[name].add(name)
            min_bytes_s = min_rate_fraction * max(
                (link.bytes_per_s for link in profile.effective_facts.links.values()), default=0.0
            )
            for other, link in profile.effective_facts.links.items():
                if other in profiles and link.bytes_per_s >= min_bytes_s:
                    neighbours[name].add(other)
                    neighbours[other].add(name)
        parents = self.star(root)
        unclustered = unclustered - neighbours[root]
        for head in sorted(
            self._heads - {root}, key=lambda name: (-len(neighbours[name]), self._costs.hop(name, root).seconds, name)
        ):
            if parents[head] != root:
                continue
            members = neighbours[head] & unclustered
            if len(members) > 1:
                parents |= dict.fromkeys(members - {head}, head)
                unclustered -= members
        return parents

    def _local_search(self, parents: Parents) -> None:
        """Take every move that lowers the price, until none does, the tree was seen before, or the budget is spent."""
        if self._effort_left <= 0:
            return
        price = self._price(parents)
        previous_price = math.inf
        names = Random(0).sample(self._names, len(self._names))
        while price < previous_price:
            key = tuple(map(parents.get, self._names))
            if key in self._visited:
                return
            self._visited.add(key)
            previous_price = price
            for name in names:
                for neighbour in self._neighbouring_trees(parents, name):
                    if self._effort_left <= 0:
                        return
                    if (new_price := self._price(neighbour)) < price:
                        parents, price = neighbour, new_price

    def _reroot(self, parents: Parents, root: str) -> Parents:
        """Return the tree with the same edges and another root."""
        rerooted = dict(parents)
        child, node = "", root  # walk up from the new root, and reverse each edge
        for _ in parents:
            rerooted[node] = child
            child, node = node, parents[node]
            if not node:
                break
        return rerooted

    def _neighbouring_trees(self, parents: Parents, name: str) -> Iterator[Parents]:
        """Yield the trees that are one move of node `name` away."""
        if not (parent := parents[name]):
            return
        inner_nodes = set(parents.values())
        profiles = self._costs.profiles
        if name in inner_nodes:  # dissolve its cluster
            yield {node: parent if head == name else head for node, head in parents.items()}
        # Make it the head of the whole tree, directly below a root that has no data (and so no training time).
        for root in self._roots[:MAX_START_ROOTS]:
            if root != name and root not in self._costs.training_s:
                yield self._reroot(parents, name) | {name: root, root: ""}
        has_few_nodes = len(self._names) <= 2 * MAX_START_ROOTS
        for other in self._names:
            linked = other in profiles[name].effective_facts.links or name in profiles[other].effective_facts.links
            if other == name or not (other in inner_nodes or linked or has_few_nodes):
                continue
            yield parents | {name: other}  # move it below `other`, with its subtree
            swap = {name: other, other: name}
            if name in inner_nodes:  # move it and each of its children directly below `other`
                yield {node: other if name in (node, head) else head for node, head in parents.items()}
            if other in inner_nodes:  # swap the two
                yield {swap.get(node, node): swap.get(head, head) for node, head in parents.items()}
            if not parents[other]:  # `other` is the root; make `name` the root instead
                yield self._reroot(parents, name)
            if other == parent or not parents[other]:  # put it directly above `other`
                yield parents | {name: parents[other], other: name}
