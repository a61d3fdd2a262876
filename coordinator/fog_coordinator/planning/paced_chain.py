"""Spreads a served model that no node holds whole, with the search that places a chain for training. Does no I/O.

Requests overlap along the chain, so its slowest stage sets the pace, as in training. The entry stands in for the nodes
with data, and the first helper for the root.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from itertools import accumulate
from typing import Final

from msgspec.structs import replace

from fog_common.wire.serving.deployment import Export
from fog_common.wire.serving.split import MAX_HOPS, Hop
from fog_coordinator.planning.chain_cuts import ChainFiller
from fog_coordinator.planning.inference_cost import ServingTask
from fog_learning.job.node_profile import NodeProfile
from fog_learning.serving.inference.split_settings import (
    CutKeys,
    block_flops,
    blocks_memory_bytes,
    cut_bytes,
    keeps_first_block,
    streaming_bytes,
)

HEADROOM: Final = 1.05
"""A stage is planned with this much of the memory that it is expected to need."""


class _InferenceCosts:
    """The `StageCosts` of one row."""

    def __init__(self, export: Export, plan: CutKeys, cuts: list[int]) -> None:
        self.cuts = self.first_cuts = cuts
        self.end = export.block_count
        self._flops = list(accumulate(block_flops(export), initial=0.0))
        self._bytes = [cut_bytes(export, block, plan.activations) for block in range(self.end)]
        self._memory = cache(lambda first, end: int(HEADROOM * blocks_memory_bytes(export, range(first, end))))

    def flops(self, first: int, end: int) -> float:
        return self._flops[end] - self._flops[first]

    def cut_bytes(self, cut: int) -> float:
        return self._bytes[cut]

    def memory_bytes(self, part: int, parts_behind: int, first: int, end: int) -> int:
        return self._memory(first, end)


def paced_hops(export: Export, plan: CutKeys, entry: ServingTask, helpers: Sequence[ServingTask]) -> tuple[Hop, ...]:
    """Return the hops of the fastest chain that the nodes' memory and policies allow, or none if there is no such chain.

    It has at most `plan.helpers` hops, unless the model needs more.
    """
    for filler in _fillers(export, plan, entry, helpers):
        if chains := [chain for chain in filler.balanced_chains() if len(chain.cuts) <= MAX_HOPS]:
            most_hops = max(plan.helpers, min(len(chain.cuts) for chain in chains))
            best = min((chain for chain in chains if len(chain.cuts) <= most_hops), key=lambda chain: chain.slowest_s)
            return tuple(Hop(node.node, cut) for node, cut in zip(best.nodes, best.cuts, strict=True))
    return ()


def has_paced_chain(export: Export, plan: CutKeys, entry: ServingTask, helpers: Sequence[ServingTask]) -> bool:
    chains = (filler.fill(float("inf")) for filler in _fillers(export, plan, entry, helpers))
    return any(chain is not None and len(chain.cuts) <= MAX_HOPS for chain in chains)


def _fillers(
    export: Export, plan: CutKeys, entry: ServingTask, helpers: Sequence[ServingTask]
) -> Iterator[ChainFiller]:
    """Yield the searches to try. The first send no raw inputs, and leave the entry the room to compare versions."""

    def profile(task: ServingTask, kept_bytes: int = 0) -> NodeProfile:
        free_bytes = task.capacity_bytes - kept_bytes - blocks_memory_bytes(export, task.held_blocks)
        return NodeProfile(task.task, replace(task.profile.effective_facts, memory_free_bytes=max(1, free_bytes)))

    blocks = range(int(keeps_first_block(export)), export.block_count)
    for sends_inputs in (False, True):
        costs = _InferenceCosts(export, plan, [at for at in blocks if sends_inputs or not export.carries_inputs(at)])
        nodes = [
            profile(task) for task in helpers if (task.may_see_inputs if sends_inputs else task.may_see_activations)
        ]
        for kept_bytes in (streaming_bytes(export), 0) if nodes and costs.cuts else ():
            for order in (
                sorted(nodes, key=lambda node: -node.flops),
                sorted(nodes, key=lambda n: -(n.memory_bytes or 0)),
            ):
                yield ChainFiller(costs, [profile(entry, kept_bytes)], order)
