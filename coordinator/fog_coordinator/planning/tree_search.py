"""The cheapest tree that a bounded search finds: a star and greedy clusterings for the likely roots, improved by local search. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from random import Random
from typing import Final

from msgspec.structs import replace

from fog_coordinator.planning.training_cost import value
from fog_coordinator.planning.tree_cost import Parents, TreeCosts
from fog_learning.job.sections import Placing

EFFORT: Final = 40_000
"""Trees that are priced, times their nodes. It bounds the coordinator's time, whatever the fleet."""
ROOTS: Final = 8
"""Nodes that the search tries as the root at its start; fewer in a large fleet."""
RESTARTS: Final = 60
SMOOTHING: Final = 0.3
"""Weight of the mean way beside the slowest. By the slowest alone, no single move would help where two clusters are equally slow."""


class TreeSearch:
    """One search, which ends when it has used up EFFORT."""

    def __init__(self, costs: TreeCosts, rules: Placing, roots: Sequence[str], heads: Collection[str]) -> None:
        """roots: nodes that may be the root, the likeliest first. heads: those that may head a cluster."""
        self._costs, self._rules, self._roots, self._heads = costs, rules, roots, set(heads)
        self._names = sorted(costs.places)
        self._left = EFFORT
        self._seen: dict[tuple[str | None, ...], float] = {}
        self._proposed: dict[tuple[str | None, ...], float] = {}
        """The price of each proposal as it was made, with its unused nodes. Most moves propose what another has proposed before."""
        self._visited: set[tuple[str | None, ...]] = set()
        self._best: tuple[tuple[float, float], Parents] = ((math.inf, 0.0), {})

    def best(self, standing: Parents | None = None) -> Parents:
        """Return the tree, as `TreeCosts.used` does. standing: the one in use, which wins among equals."""
        starts = [self.star(next(iter(standing))) | standing] if standing else []
        for root in self._roots[: max(1, min(ROOTS, EFFORT // 20 // len(self._names)))]:
            starts += [self.star(root), self._clustered(root, 0.0), self._clustered(root, 0.3)]
        for start in sorted(starts, key=self._price):
            self._descend(start)
        dice = Random(0)
        for turn in range(RESTARTS):  # some gains need several moves at once
            if self._left > 0:
                self._descend(self._drawn(self._roots[turn % len(self._roots)], dice))
        return self._best[1]

    def _drawn(self, root: str, dice: Random) -> Parents:
        parents, inner = {root: ""}, [root]
        for name in dice.sample(self._names, len(self._names)):
            if name != root:
                parents[name] = dice.choice(inner)
                if name in self._heads:
                    inner.append(name)
        return parents

    def star(self, root: str) -> Parents:
        return dict.fromkeys(self._names, root) | {root: ""}

    def allows(self, tree: Parents) -> bool:
        """Whether the nodes of a tree from `TreeCosts.used` may have their tasks."""
        root = next(iter(tree))
        return root in self._roots and set(tree.values()) - {"", root} <= self._heads

    def _price(self, parents: Parents) -> float:
        """Return the smoothed price, and note the tree if it is the best so far."""
        self._left -= 1 + len(parents) // 4
        key = tuple(map(parents.get, self._names))
        if key not in self._proposed:
            self._proposed[key] = self._price_anew(parents)
        return self._proposed[key]

    def _price_anew(self, parents: Parents) -> float:
        if (tree := self._costs.used(parents)) is None or not self.allows(tree):
            return math.inf
        if (key := tuple(map(tree.get, self._names))) not in self._seen:
            self._left -= len(tree)
            cost, mean_s = self._costs.cost(tree)
            price = value(cost, self._rules)
            self._seen[key] = price + SMOOTHING * value(replace(cost, seconds=mean_s), self._rules)
            self._best = min(self._best, ((price, mean_s), tree), key=lambda each: each[0])
        return self._seen[key]

    def _clustered(self, root: str, share: float) -> Parents:
        """A greedy dominating set of the local links. share: of a node's fastest declared link, below which its others are left out."""
        places, free = self._costs.places, set(self._costs.training_s) - {root}
        sites: dict[str, set[str]] = {site: set() for site in self._costs.sites}
        near = {name: sites.get(place.known.site, set()) for name, place in places.items()}
        for name, place in places.items():
            near[name].add(name)
            least = share * max((link.bytes_per_s for link in place.known.links.values()), default=0.0)
            for other, link in place.known.links.items():
                if other in places and link.bytes_per_s >= least:
                    near[name].add(other)
                    near[other].add(name)
        parents, free = self.star(root), free - near[root]
        for head in sorted(self._heads - {root}, key=lambda name: (-len(near[name]), self._costs.hop(name, root).seconds, name)):
            if parents[head] == root and len(members := near[head] & free) > 1:
                parents |= dict.fromkeys(members - {head}, head)
                free -= members
        return parents

    def _descend(self, parents: Parents) -> None:
        if self._left <= 0:
            return
        price, before, names = self._price(parents), math.inf, Random(0).sample(self._names, len(self._names))
        while price < before and (key := tuple(map(parents.get, self._names))) not in self._visited:
            self._visited.add(key)
            before = price
            for name in names:
                for changed in self._moves(parents, name):
                    if self._left <= 0:
                        return
                    if (lower := self._price(changed)) < price:
                        parents, price = changed, lower

    def _rerooted(self, parents: Parents, root: str) -> Parents:
        """The same links below another root."""
        turned, below = dict(parents), ""
        for _ in parents:
            turned[root], below, root = below, root, parents[root]
            if not root:
                break
        return turned

    def _moves(self, parents: Parents, name: str) -> Iterator[Parents]:
        """Dissolve the node's cluster; or put the node below another, with or without its members, in its place, or above it."""
        if not (above := parents[name]):
            return
        inner, places = set(parents.values()), self._costs.places
        if name in inner:
            yield {each: above if head == name else head for each, head in parents.items()}
        for root in self._roots[:ROOTS]:  # the node links the whole tree to a root without data
            if root != name and root not in self._costs.training_s:
                yield self._rerooted(parents, name) | {name: root, root: ""}
        for other in self._names:
            linked = other in places[name].known.links or name in places[other].known.links
            if other == name or not (other in inner or linked or len(self._names) <= 2 * ROOTS):
                continue
            yield parents | {name: other}
            swap = {name: other, other: name}
            if name in inner:
                yield {each: other if name in (each, head) else head for each, head in parents.items()}
            if other in inner:
                yield {swap.get(each, each): swap.get(head, head) for each, head in parents.items()}
            if not parents[other]:
                yield self._rerooted(parents, name)
            if other == above or not parents[other]:
                yield parents | {name: parents[other], other: name}
