"""Proposes where to cut a model for a chain of nodes, in which the slowest part sets the pace. It does no I/O.

Given an order of the nodes and a limit on a part's seconds, the chain is filled from its end, since a part's memory
depends on the number of parts behind it. Each stage takes as many blocks as its node's speed, link and memory allow,
until the root and the nodes with data can take the rest. Lowering the limit step by step gives the best balance for
each number of stages, in O(stages x log blocks) per step. The planner prices these few chains with the full model.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from math import inf
from typing import Final, NamedTuple

from fog_coordinator.planning.free_tasks import worker_bytes
from fog_learning.core.costs.demands import StageCosts
from fog_learning.job.node_profile import NodeProfile

LIMIT_STEP: Final = 0.96
"""The next limit, as a fraction of the last chain's slowest part."""


class ChainProposal(NamedTuple):
    cuts: tuple[int, ...]
    nodes: tuple[NodeProfile, ...]
    """The nodes of the root and the stages."""
    slowest_s: float


def _bytes_per_s(node: NodeProfile) -> float:
    return max([node.bytes_s, *(link.bytes_per_s for link in node.effective_facts.links.values())])


class ChainFiller:
    """Fills chains over `nodes`, of which the first runs the root. `extra_bytes` is added to each node's memory."""

    def __init__(
        self, costs: StageCosts, roster: Sequence[NodeProfile], nodes: Sequence[NodeProfile], extra_bytes: int = 0
    ) -> None:
        self.costs, self.nodes, self.extra_bytes = costs, nodes, extra_bytes
        self.data_nodes = {profile.node for profile in roster}
        # If nodes with data also run later parts, their own part is the smallest possible.
        self.first_cuts = costs.first_cuts[:1] if any(n.node in self.data_nodes for n in nodes) else costs.first_cuts
        self.front_flops = len(roster) * min(profile.flops for profile in roster)
        self.front_bytes_per_s = len(roster) * min(map(_bytes_per_s, roster))
        self.front_bytes = min(profile.memory_bytes or inf for profile in roster) + extra_bytes

    def balanced_chains(self) -> Iterator[ChainProposal]:
        """Yield the chain with the fewest stages, and the best balanced one for each number of stages."""
        chain = self.fill(inf)
        is_first = True
        while chain is not None:
            faster = self.fill(LIMIT_STEP * chain.slowest_s) if chain.slowest_s else None
            if is_first or faster is None or len(faster.cuts) != len(chain.cuts):
                yield chain
            chain, is_first = faster, False

    def fill(self, limit_s: float) -> ChainProposal | None:
        """Return a chain in which no part takes longer than `limit_s`, or None if there is none."""
        root, *others = self.nodes
        chain = ChainProposal((), (), 0.0)
        unused = iter(others)
        while True:
            for cut, seconds in self._starts(root, 1, self.first_cuts, chain, limit_s):
                compute_s = self.costs.flops(0, cut) / self.front_flops
                if compute_s > limit_s or self.costs.memory_bytes(0, len(chain.cuts) + 1, 0, cut) > self.front_bytes:
                    break
                if (front_s := max(compute_s, self.costs.cut_bytes(cut) / self.front_bytes_per_s)) <= limit_s:
                    slowest_s = max(front_s, seconds, chain.slowest_s)
                    return ChainProposal((cut, *chain.cuts), (root, *chain.nodes), slowest_s)
            starts = ((n, *start) for n in unused for start in self._starts(n, 2, self.costs.cuts[1:], chain, limit_s))
            if (stage := next(starts, None)) is None:
                return None
            node, cut, seconds = stage
            chain = ChainProposal((cut, *chain.cuts), (node, *chain.nodes), max(seconds, chain.slowest_s))

    def _starts(
        self, node: NodeProfile, part: int, cuts: Sequence[int], behind: ChainProposal, limit_s: float
    ) -> Iterator[tuple[int, float]]:
        """Yield the cuts at which the node's part may begin, earliest first, each with the seconds of that part."""
        costs, count = self.costs, len(behind.cuts)
        end = behind.cuts[0] if count else costs.end
        front_flops, front_needs = 0.0, []
        if node.node in self.data_nodes:
            front_flops = costs.flops(0, self.first_cuts[0]) / len(self.data_nodes)
            front_needs = [costs.memory_bytes(0, len(self.nodes), 0, self.first_cuts[0])]

        def compute_s(cut: int) -> float:
            return (front_flops + costs.flops(cut, end)) / node.flops

        def fits(cut: int) -> bool:
            needed_bytes = worker_bytes([*front_needs, costs.memory_bytes(part, count, cut, end)])
            return needed_bytes <= (node.memory_bytes or inf) + self.extra_bytes

        stop = bisect_left(cuts, end)
        start = bisect_left(cuts, True, hi=stop, key=lambda cut: compute_s(cut) <= limit_s)
        if start < stop and not fits(cuts[start]):
            start = bisect_left(cuts, True, start, stop, key=fits)
        for cut in cuts[start:stop]:
            link_s = (costs.cut_bytes(cut) + (costs.cut_bytes(end) if count else 0.0)) / _bytes_per_s(node)
            if link_s <= limit_s and fits(cut):
                yield cut, max(link_s, compute_s(cut))
