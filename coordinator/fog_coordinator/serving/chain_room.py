"""Fits an entry's chains into nodes that have no memory to spare. Does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import permutations

from fog_common.wire.serving.split import Hop, SegmentChain, SplitState
from fog_coordinator.state.serving.served import ServingJobState
from fog_coordinator.state.serving.splits import EntryCuts
from fog_learning.serving.inference.split_settings import joint_memory_bytes


def with_spares(chains: Iterable[SegmentChain | None], helpers: Sequence[str]) -> Iterator[tuple[Hop, ...]]:
    """Yield the hops of these chains, with unused `helpers` in place of any others. No other node then fetches a block."""
    for hops in dict.fromkeys(chain.hops for chain in chains if chain is not None and chain.hops):
        lost = [hop.task for hop in hops if hop.task not in helpers]
        for spares in permutations([task for task in helpers if all(task != hop.task for hop in hops)], len(lost)):
            moves = dict(zip(lost, spares, strict=True))
            yield tuple(Hop(moves.get(hop.task, hop.task), hop.first_block) for hop in hops)


def fit_together(serving: ServingJobState, chains: Sequence[SegmentChain]) -> bool:
    def fits(task: str) -> bool:
        own = [(serving.export_of(chain.version), chain) for chain in chains if task in chain.tasks]
        needed_bytes = joint_memory_bytes((export, chain.blocks_of(task, export.block_count)) for export, chain in own)
        return serving.split_state is not None and needed_bytes <= serving.split_state.capacities.get(task, 0)

    return len(chains) < 2 or all(map(fits, {task for chain in chains for task in chain.tasks}))


def share_memory(
    serving: ServingJobState, cuts: EntryCuts, node: str, streams: bool, report_of: Callable[[str], SplitState]
) -> None:
    """If an entry's chains do not fit side by side, drop the older ones, and let one of its two versions wait.

    An entry that `streams` the versions to compare them needs its spare memory for that.
    """
    choices, versions = cuts.versions, serving.versions_of(node)
    if not fit_together(serving, [chain for choice in choices.values() for chain in choice.chains]):
        choices = cuts.versions = {version: choices[version] for version in versions}
        for choice in choices.values():
            choice.older_chains = []
    placed = [(choices[version], chain) for version in versions if (chain := choices[version].chain)]
    for choice, chain in placed:
        holders = (task for task in chain.tasks if chain.blocks_of(task, serving.export_of(chain.version).block_count))
        choice.is_fetched = all(chain.version in report_of(task).stored_versions for task in holders)
    waiting = None
    if len(placed) > 1 and (streams or not fit_together(serving, [chain for _, chain in placed])):
        (active, _), (standby, _) = placed
        waiting = active if active.waits_for_room and not active.is_fetched else standby
    for choice in choices.values():
        choice.waits_for_room = choice is waiting
