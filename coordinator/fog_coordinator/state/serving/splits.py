"""How a served model is split across nodes, as the coordinator stores it, and which blocks each task loads.

A model is a sequence of *blocks*, and a *cut* is a point between two of them. An export's `borders` has one item per
block. An *entry* task takes requests and computes the first blocks. It passes the activations along a *chain* of
*helpers*, also called *segments*, which compute the rest. A rollout's *attempt* is a number that rises with each retry.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from itertools import combinations
from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, field

from fog_common.wire.serving.deployment import Export
from fog_common.wire.serving.split import NodeSplit, SegmentChain
from fog_common.wire.types import MAX_ITEMS, Finite, FleetItemsBy, ItemsBy, NonNegativeFloat, NonNegativeInt, Task, Text
from fog_coordinator.planning.hysteresis import Hysteresis
from fog_learning.serving.inference.split_settings import (
    AUTO,
    CutKeys,
    blocks_memory_bytes,
    keeps_first_block,
    streaming_bytes,
)

MAX_OLDER_CHAINS: Final = 4
"""The most replaced chains of one version that are kept, whatever the entry reports."""


class CutChoice(Struct):
    """The chain that one entry uses for one version."""

    first_chosen_at: Finite = field(name="since")
    """The time of the first choice, or when a paced chain was last found whole."""
    chain: SegmentChain | None = None
    reason: Text = field(default="", name="why")
    """Why there is no chain."""
    awaits_helper: bool = field(default=False, name="waits")
    """Whether a chain may soon be possible, because a helper's worker is starting."""
    failed_attempt: NonNegativeInt | None = field(default=None, name="failed_in")
    """The rollout attempt in which there is no chain because helpers cannot download or load the version."""
    older_chains: Annotated[list[SegmentChain], Meta(max_length=MAX_ITEMS)] = field(default=[], name="older")
    """Earlier choices, which are kept until the entry has no request on them."""
    measured: bool = False
    """If False, the choice stands only until the nodes have measured their blocks and links."""
    hysteresis: Hysteresis = field(default_factory=Hysteresis, name="steady")
    """Since when a better chain has been known. It is chosen only after it has stayed better for a while."""
    predicted: tuple[NonNegativeFloat, NonNegativeFloat, NonNegativeFloat] | None = None
    """The predicted seconds, joules and bytes for one input row."""
    is_paced: bool = False
    """Whether memory has decided the chain, which then stays until it breaks."""
    waits_for_room: bool = False
    """Whether its nodes only fetch their blocks, because another version takes the memory."""
    is_fetched: bool = False

    @property
    def chains(self) -> list[SegmentChain]:
        return self.older_chains if self.chain is None else [self.chain, *self.older_chains]


class HelperFailure(Struct, frozen=True):
    """A helper's failure to download or load a version.

    The helper itself forgets the failure as soon as no chain needs its blocks, so the coordinator remembers it.
    """

    reason: str
    retry_at: float
    attempt_key: tuple[int, int]
    """The rollout's attempt and the number of the worker's start. If either changes, the helper tries again at once."""


class EntryCuts(Struct):
    """One entry's helpers, and its chain for each version."""

    helpers: Annotated[list[Task], Meta(max_length=MAX_ITEMS)] = []
    """The helpers that the entry may use, in the order in which rows pass through them."""
    versions: ItemsBy[NonNegativeInt, CutChoice] = {}


class HelperIndex:
    """The entries' chains, indexed by helper. Time and memory are linear in the number of entries."""

    def __init__(self, entries: dict[str, EntryCuts]) -> None:
        self.partners: dict[str, set[str]] = {}
        """For each task, the tasks that it may send to or receive from."""
        self.downstream: dict[str, set[str]] = {}
        """For each helper, the helpers to which it measures its link."""
        self.chains: dict[str, dict[int, list[SegmentChain]]] = {}
        """For each helper and each version of its entries, the chains that pass through it."""
        self.waiting: set[SegmentChain] = set()
        """The chains that wait for room."""
        self.splits: dict[tuple[str, int], NodeSplit] = {}
        """The cached results of `SplitState.segment_split`, by (helper, version)."""
        for entry, cuts in entries.items():
            for sender, receiver in combinations((entry, *cuts.helpers), 2):
                self.partners.setdefault(sender, set()).add(receiver)
                self.partners.setdefault(receiver, set()).add(sender)
                if sender != entry and not any(choice.is_paced for choice in cuts.versions.values()):
                    self.downstream.setdefault(sender, set()).add(receiver)
            self.waiting.update(each.chain for each in cuts.versions.values() if each.chain and each.waits_for_room)
            for helper in cuts.helpers:
                for version, choice in cuts.versions.items():
                    self.chains.setdefault(helper, {}).setdefault(version, []).extend(
                        chain for chain in choice.chains if helper in chain.tasks
                    )


class SplitState(Struct, dict=True):
    """The state of a job whose model is run in blocks.

    Call `invalidate_index` after changing `entries` or `capacities`.
    """

    plan: CutKeys
    """The user's settings for splitting, from the job file."""
    entries: FleetItemsBy[Task, EntryCuts] = {}
    capacities: FleetItemsBy[Task, NonNegativeInt] = field(default={}, name="rooms")
    """The bytes of memory that each task's node had for blocks when the last chain was first chosen."""

    @cached_property
    def index(self) -> HelperIndex:
        return HelperIndex(self.entries)

    @cached_property
    def failures(self) -> dict[tuple[str, int], HelperFailure]:
        """The helpers' failures by (helper, version). They are kept only in memory."""
        return {}

    def invalidate_index(self) -> None:
        vars(self).pop("index", None)

    def forget(self, tasks: set[str]) -> None:
        """Remove tasks that have lost their assignments, and the chains that pass through them."""
        self.entries = {entry: cuts for entry, cuts in self.entries.items() if entry not in tasks}
        self.capacities = {task: capacity for task, capacity in self.capacities.items() if task not in tasks}
        for cuts in self.entries.values():
            cuts.helpers = [helper for helper in cuts.helpers if helper not in tasks]
            for choice in cuts.versions.values():
                choice.older_chains = [chain for chain in choice.older_chains if tasks.isdisjoint(chain.tasks)]
                if choice.chain is not None and not tasks.isdisjoint(choice.chain.tasks):
                    choice.chain = choice.predicted = None
        self.invalidate_index()

    def fits_all_blocks(self, task: str, export: Export) -> bool:
        """Whether the task's node has room for two versions of the model. It is not checked if the job asks for no cut."""
        needed_bytes = 2 * blocks_memory_bytes(export, range(export.block_count))
        return not self.plan.is_cut or needed_bytes <= self.capacities.get(task, 0)

    def can_run_alone(self, task: str, version: int, active: Export, export: Export) -> bool:
        """Whether an entry can run all of `export` beside its blocks of the active version, if only one at a time."""
        held_bytes = blocks_memory_bytes(active, self.loaded_blocks(task, version, active))
        streams = bool(export.borders) and held_bytes + streaming_bytes(export) <= self.capacities.get(task, 0)
        return streams or self.fits_all_blocks(task, export)

    def entry_split(self, task: str, version: int, export: Export, compares: bool = False) -> NodeSplit:
        """Return an entry's chains and blocks.

        With `fallback`, or while it `compares` two versions, the last chain runs all blocks on the entry itself.
        """
        choice = (self.entries[task].versions.get(version) if task in self.entries else None) or CutChoice(0)
        chains, alone = [] if choice.waits_for_room else list(choice.chains), SegmentChain(task, version)
        has_room = self.fits_all_blocks(task, export)
        streams = compares and not has_room and bool(export.borders) and alone not in chains
        if streams or (has_room and (compares or self.plan.fallback or not self.plan.is_cut)):
            chains.append(alone)
        return NodeSplit(
            tuple(dict.fromkeys(chains)),
            tuple(self._blocks(task, export, [*choice.chains, *chains], 0)),
            reason=choice.reason,
            is_tight=not has_room or UNSET,
            streams=streams or UNSET,
            skips_probes=choice.is_paced or UNSET,
        )

    def segment_split(self, task: str, version: int, export: Export) -> NodeSplit:
        """Return the chains that pass through a helper, and the blocks that it fetches."""
        index = self.index
        if (task, version) not in index.splits:
            chains = index.chains.get(task, {}).get(version)
            first_block = int(bool(export.borders) and keeps_first_block(export))
            index.splits[task, version] = NodeSplit(
                tuple(chain for chain in chains or () if chain not in index.waiting),
                () if chains is None else tuple(self._blocks(task, export, chains, first_block)),
                is_tight=not self.fits_all_blocks(task, export) or UNSET,
            )
        return index.splits[task, version]

    def loaded_blocks(self, task: str, version: int, export: Export) -> set[int]:
        """Return the blocks that a task holds in memory, or times if it has room for them all."""
        split = (self.entry_split if task in self.entries else self.segment_split)(task, version, export)
        if not split.is_tight:
            return set(split.blocks)
        return {block for chain in split.chains for block in chain.blocks_of(task, export.block_count)}

    def _blocks(self, task: str, export: Export, chains: list[SegmentChain], first_block: int) -> Iterator[int]:
        """Return the blocks that a task fetches, beginning with those of its chains in order.

        With `cut: auto`, all other blocks from `first_block` on follow if they fit. The task only times those.
        """
        count = export.block_count
        times_all_blocks = self.plan.cut == AUTO and self.fits_all_blocks(task, export)
        timed_blocks = range(first_block, count) if times_all_blocks else ()
        chain_blocks = [block for chain in chains for block in chain.blocks_of(task, count)]
        return iter(dict.fromkeys([*chain_blocks, *timed_blocks]))
