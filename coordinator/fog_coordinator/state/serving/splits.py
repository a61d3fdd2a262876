"""The cuts of a serving job, as the journal has them, and each task's part in them. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from itertools import combinations
from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.wire.serving.deployment import Export
from fog_common.wire.serving.split import NodeSplit, SegmentChain
from fog_common.wire.types import MAX_FLEET_ITEMS, MAX_ITEMS, Finite, NonNegativeFloat, NonNegativeInt, Task, Text
from fog_coordinator.planning.hysteresis import Hysteresis
from fog_coordinator.planning.inference_cost import blocks_fit
from fog_learning.serving.inference.split_settings import AUTO, CutKeys

MAX_OLDER_CHAINS: Final = 4
"""Replaced chains of one version that stay, whatever the entry says."""


class CutChoice(Struct):
    """Of one entry, for one version."""

    first_chosen_at: Finite = field(name="since")
    """Time of the first choice."""
    chain: SegmentChain | None = None
    reason: Text = field(default="", name="why")
    """Why there is none."""
    awaits_helper: bool = field(default=False, name="waits")
    """That may change by itself: the worker of a helper starts."""
    failed_attempt: NonNegativeInt | None = field(default=None, name="failed_in")
    """Attempt of the rollout in which there is none because helpers cannot get or load the version."""
    older_chains: Annotated[list[SegmentChain], Meta(max_length=MAX_ITEMS)] = field(default=[], name="older")
    """Earlier choices, which stay until the entry has no request on them."""
    measured: bool = False
    """False: it stands only until the nodes have measured their blocks and links."""
    hysteresis: Hysteresis = field(default_factory=Hysteresis, name="steady")
    predicted: tuple[NonNegativeFloat, NonNegativeFloat, NonNegativeFloat] | None = None
    """(seconds, joules, bytes) of a row."""

    @property
    def chains(self) -> list[SegmentChain]:
        return self.older_chains if self.chain is None else [self.chain, *self.older_chains]


class HelperFailure(Struct, frozen=True):
    """A segment cannot get or load a version. It forgets that as soon as no chain needs the blocks there."""

    reason: str
    retry_at: float
    attempt_key: tuple[int, int]
    """(attempt of the rollout, incarnation of the worker); with another, it tries again at once."""


class EntryCuts(Struct):
    helpers: Annotated[list[Task], Meta(max_length=MAX_ITEMS)] = []
    """Segments that the entry may use, in the order in which rows pass them."""
    versions: Annotated[dict[NonNegativeInt, CutChoice], Meta(max_length=MAX_ITEMS)] = {}


class HelperIndex:
    """The entries' cuts as their segments need them. Time and memory are linear in the entries."""

    def __init__(self, entries: dict[str, EntryCuts]) -> None:
        self.partners: dict[str, set[str]] = {}
        """Task -> those that it may send to or hear from."""
        self.downstream: dict[str, set[str]] = {}
        """Segment -> those to which it may send activations."""
        self.chains: dict[str, dict[int, list[SegmentChain]]] = {}
        """Segment -> each version of its entries -> the chains that pass it."""
        self.splits: dict[tuple[str, int], NodeSplit] = {}
        for entry, cuts in entries.items():
            for sender, receiver in combinations((entry, *cuts.helpers), 2):
                self.partners.setdefault(sender, set()).add(receiver)
                self.partners.setdefault(receiver, set()).add(sender)
                if sender != entry:
                    self.downstream.setdefault(sender, set()).add(receiver)
            for helper in cuts.helpers:
                for version, choice in cuts.versions.items():
                    self.chains.setdefault(helper, {}).setdefault(version, []).extend(
                        chain for chain in choice.chains if helper in chain.tasks
                    )


class SplitState(Struct, dict=True):
    """Of a job whose model is run by blocks. Call `invalidate_index` after a change of `entries` or `capacities`."""

    plan: CutKeys
    entries: Annotated[dict[Task, EntryCuts], Meta(max_length=MAX_FLEET_ITEMS)] = {}
    capacities: Annotated[dict[Task, NonNegativeInt], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="rooms"
    )
    """Task -> bytes that its node had for blocks when the task came."""

    @cached_property
    def index(self) -> HelperIndex:
        return HelperIndex(self.entries)

    @cached_property
    def failures(self) -> dict[tuple[str, int], HelperFailure]:
        """By (segment, version); not in the journal."""
        return {}

    def invalidate_index(self) -> None:
        vars(self).pop("index", None)

    def forget(self, tasks: set[str]) -> None:
        """These tasks have lost their seats."""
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
        """Whether the task's node has room for all blocks."""
        return not self.plan.is_cut or blocks_fit(export, range(len(export.borders)), self.capacities.get(task, 0))

    def entry_split(self, task: str, version: int, export: Export) -> NodeSplit:
        choice = self.entries[task].versions.get(version) if task in self.entries else None
        chains = list(choice.chains) if choice is not None else []
        if (self.plan.fallback or not self.plan.is_cut) and self.fits_all_blocks(task, export):
            chains.append(SegmentChain(task, version))
        blocks = tuple(self._blocks(task, export, chains, 0))
        return NodeSplit(tuple(dict.fromkeys(chains)), blocks, reason=choice.reason if choice is not None else "")

    def segment_split(self, task: str, version: int, export: Export) -> NodeSplit:
        index = self.index
        if (task, version) not in index.splits:
            chains = index.chains.get(task, {}).get(version)
            blocks = () if chains is None else self._blocks(task, export, chains, int(export.signature.own_scale))
            index.splits[task, version] = NodeSplit(tuple(chains or ()), tuple(blocks))
        return index.splits[task, version]

    def _blocks(self, task: str, export: Export, chains: list[SegmentChain], first_block: int) -> Iterator[int]:
        """Those of its chains, in their order; then, for `auto`, all others from `first_block` on, which it only times."""
        count = len(export.borders)
        profiled_blocks = (
            range(first_block, count) if self.plan.cut == AUTO and self.fits_all_blocks(task, export) else ()
        )
        return iter(
            dict.fromkeys([*(block for chain in chains for block in chain.blocks_of(task, count)), *profiled_blocks])
        )
