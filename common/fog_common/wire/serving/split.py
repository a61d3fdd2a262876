"""A model that is split over nodes: the ways that requests take, and what nodes measure for the choice among them (ADR 33)."""

from __future__ import annotations

from functools import cached_property
from typing import Annotated, Final

import msgspec
from blake3 import blake3
from msgspec import Meta, Struct

from fog_common.wire.types import FEW, MANY, Amount, Task, Text, Whole

MOST_HOPS: Final = 3
"""Segments behind the entry."""
BlockNumber = Annotated[int, Meta(ge=0, le=FEW)]
BlockNumbers = Annotated[tuple[BlockNumber, ...], Meta(max_length=FEW)]
ChainKeys = Annotated[tuple[Whole, ...], Meta(max_length=FEW)]


class Hop(Struct, frozen=True, array_like=True):
    """A segment task, which computes the blocks from `first` up to those of the next hop."""

    task: Task
    first: BlockNumber


class SegmentChain(Struct, frozen=True, dict=True):
    """The way of an entry's requests through one version. The entry computes the blocks before the first hop: without hops, all."""

    entry: Task
    version: Whole
    hops: Annotated[tuple[Hop, ...], Meta(max_length=MOST_HOPS)] = ()

    @cached_property
    def key(self) -> int:
        """Its name in messages. It follows from the content, so that no coordinator has to remember a number."""
        return int.from_bytes(blake3(msgspec.msgpack.encode(self)).digest(6))

    @property
    def tasks(self) -> tuple[str, ...]:
        return (self.entry, *(hop.task for hop in self.hops))

    def blocks_of(self, task: str, blocks: int) -> range:
        """The blocks that one of its tasks computes. blocks: of the model."""
        bounds, index = (0, *(hop.first for hop in self.hops), blocks), self.tasks.index(task)
        return range(bounds[index], bounds[index + 1])


class NodeSplit(Struct, frozen=True):
    """The part of one node in the chains of one version."""

    chains: Annotated[tuple[SegmentChain, ...], Meta(max_length=MANY)] = ()
    """Of a segment: all that pass it. Of an entry: its own, of which it takes the first that is ready."""
    blocks: BlockNumbers = ()
    """Blocks that the node fetches and times; at least those that it computes."""
    present: BlockNumbers = ()
    """Set by the agent: those whose files are in the node's store."""
    why: Text = ""
    """Why the entry has no chain of the job's cut."""


class LinkFigures(Struct, frozen=True, array_like=True):
    """The way from one task to another, as their own messages have found it."""

    rtt_s: Amount
    bytes_per_s: Annotated[float, Meta(ge=1, le=1e12)]
    """Towards the other task, over all brokers on the way."""


class SplitState(Struct, frozen=True, omit_defaults=True):
    """The report of a task that runs blocks to the coordinator."""

    block_s: Annotated[dict[Whole, Annotated[dict[BlockNumber, Amount], Meta(max_length=FEW)]], Meta(max_length=8)] = {}
    """Version -> block -> seconds of one row."""
    links: Annotated[dict[Task, LinkFigures], Meta(max_length=FEW)] = {}
    taken: ChainKeys = ()
    """Of an entry: for each version the chain that requests take now."""
    draining: ChainKeys = ()
    """Further chains on which requests are under way."""
    byte_inputs: bool | None = None
    """The last inputs that were looked at are whole numbers from 0 to 255, and would travel as one byte each; None: none has come."""
    rows: Whole = 0
    """Rows that an entry has answered since its worker began."""
    early_rows: Whole = 0
    """Those of them that have ended at a side head."""
    trouble: Text = ""
    """Why the entry does not take its first chain."""
