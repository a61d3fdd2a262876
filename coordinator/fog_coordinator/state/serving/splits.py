"""The cuts of a serving job, as the journal has them, and each task's part in them. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from itertools import combinations
from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.wire.serving.deployment import Export
from fog_common.wire.serving.split import NodeSplit, SegmentChain
from fog_common.wire.types import FEW, MANY, Amount, Finite, Task, Text, Whole
from fog_coordinator.planning.hysteresis import Hysteresis
from fog_coordinator.planning.inference_cost import has_room
from fog_learning.serving.inference.split_settings import AUTO, CutKeys

MOST_OLDER: Final = 4
"""Replaced chains of one version that stay, whatever the entry says."""


class CutChoice(Struct):
    """Of one entry, for one version."""

    since: Finite
    """Time of the first choice."""
    chain: SegmentChain | None = None
    why: Text = ""
    """Why there is none."""
    waits: bool = False
    """That may change by itself: the worker of a helper starts."""
    failed_in: Whole | None = None
    """Attempt of the rollout in which there is none because helpers cannot get or load the version."""
    older: Annotated[list[SegmentChain], Meta(max_length=FEW)] = []
    """Earlier choices, which stay until the entry has no request on them."""
    measured: bool = False
    """False: it stands only until the nodes have measured their blocks and links."""
    steady: Hysteresis = field(default_factory=Hysteresis)
    predicted: tuple[Amount, Amount, Amount] | None = None
    """(seconds, joules, bytes) of a row."""

    @property
    def chains(self) -> list[SegmentChain]:
        return self.older if self.chain is None else [self.chain, *self.older]


class HelperFailure(Struct, frozen=True):
    """A segment cannot get or load a version. It forgets that as soon as no chain needs the blocks there."""

    why: str
    until: float
    trial: tuple[int, int]
    """(attempt of the rollout, incarnation of the worker); with another, it tries again at once."""


class EntryCuts(Struct):
    helpers: Annotated[list[Task], Meta(max_length=FEW)] = []
    """Segments that the entry may use, in the order in which rows pass them."""
    versions: Annotated[dict[Whole, CutChoice], Meta(max_length=FEW)] = {}


class HelperIndex:
    """The entries' cuts as their segments need them. Time and memory are linear in the entries."""

    def __init__(self, entries: dict[str, EntryCuts]) -> None:
        self.partners: dict[str, set[str]] = {}
        """Task -> those that it may send to or hear from."""
        self.later: dict[str, set[str]] = {}
        """Segment -> those to which it may send activations."""
        self.chains: dict[str, dict[int, list[SegmentChain]]] = {}
        """Segment -> each version of its entries -> the chains that pass it."""
        self.splits: dict[tuple[str, int], NodeSplit] = {}
        for entry, cuts in entries.items():
            for sender, receiver in combinations((entry, *cuts.helpers), 2):
                self.partners.setdefault(sender, set()).add(receiver)
                self.partners.setdefault(receiver, set()).add(sender)
                if sender != entry:
                    self.later.setdefault(sender, set()).add(receiver)
            for helper in cuts.helpers:
                for version, choice in cuts.versions.items():
                    self.chains.setdefault(helper, {}).setdefault(version, []).extend(chain for chain in choice.chains if helper in chain.tasks)


class Cutting(Struct, dict=True):
    """Of a job whose model is run by blocks. Call `changed` after a change of `entries` or `rooms`."""

    plan: CutKeys
    entries: Annotated[dict[Task, EntryCuts], Meta(max_length=MANY)] = {}
    rooms: Annotated[dict[Task, Whole], Meta(max_length=MANY)] = {}
    """Task -> bytes that its node had for blocks when the task came."""

    @cached_property
    def index(self) -> HelperIndex:
        return HelperIndex(self.entries)

    @cached_property
    def failures(self) -> dict[tuple[str, int], HelperFailure]:
        """By (segment, version); not in the journal."""
        return {}

    def changed(self) -> None:
        vars(self).pop("index", None)

    def forget(self, tasks: set[str]) -> None:
        """These tasks have lost their seats."""
        self.entries = {entry: cuts for entry, cuts in self.entries.items() if entry not in tasks}
        self.rooms = {task: room for task, room in self.rooms.items() if task not in tasks}
        for cuts in self.entries.values():
            cuts.helpers = [helper for helper in cuts.helpers if helper not in tasks]
            for choice in cuts.versions.values():
                choice.older = [chain for chain in choice.older if tasks.isdisjoint(chain.tasks)]
                if choice.chain is not None and not tasks.isdisjoint(choice.chain.tasks):
                    choice.chain = choice.predicted = None
        self.changed()

    def holds_all(self, task: str, export: Export) -> bool:
        """Whether the task's node has room for all blocks."""
        return not self.plan.is_cut or has_room(export, range(len(export.borders)), self.rooms.get(task, 0))

    def of_entry(self, task: str, version: int, export: Export) -> NodeSplit:
        choice = self.entries[task].versions.get(version) if task in self.entries else None
        chains = list(choice.chains) if choice is not None else []
        if (self.plan.fallback or not self.plan.is_cut) and self.holds_all(task, export):
            chains.append(SegmentChain(task, version))
        blocks = tuple(self._blocks(task, export, chains, 0))
        return NodeSplit(tuple(dict.fromkeys(chains)), blocks, why=choice.why if choice is not None else "")

    def of_segment(self, task: str, version: int, export: Export) -> NodeSplit:
        index = self.index
        if (task, version) not in index.splits:
            chains = index.chains.get(task, {}).get(version)
            blocks = () if chains is None else self._blocks(task, export, chains, int(export.signature.own_scale))
            index.splits[task, version] = NodeSplit(tuple(chains or ()), tuple(blocks))
        return index.splits[task, version]

    def _blocks(self, task: str, export: Export, chains: list[SegmentChain], first: int) -> Iterator[int]:
        """Those of its chains, in their order; then, for `auto`, all others from `first` on, which it only times."""
        count = len(export.borders)
        timed = range(first, count) if self.plan.cut == AUTO and self.holds_all(task, export) else ()
        return iter(dict.fromkeys([*(block for chain in chains for block in chain.blocks_of(task, count)), *timed]))
