"""A model that is split over nodes: the ways that requests take, and what nodes measure for the choice among them (ADR 33)."""

from __future__ import annotations

from functools import cached_property
from typing import Annotated, Final

import msgspec
from blake3 import blake3
from msgspec import Meta, Struct, field

from fog_common.wire.types import MAX_FLEET_ITEMS, MAX_ITEMS, NonNegativeFloat, NonNegativeInt, Task, Text

MAX_HOPS: Final = 3
"""Segments behind the entry."""
BlockNumber = Annotated[int, Meta(ge=0, le=MAX_ITEMS)]
BlockNumbers = Annotated[tuple[BlockNumber, ...], Meta(max_length=MAX_ITEMS)]
ChainKeys = Annotated[tuple[NonNegativeInt, ...], Meta(max_length=MAX_ITEMS)]


class Hop(Struct, frozen=True, array_like=True):
    """A segment task, which computes the blocks from `first_block` up to those of the next hop."""

    task: Task
    first_block: BlockNumber


class SegmentChain(Struct, frozen=True, dict=True):
    """The way of an entry's requests through one version. The entry computes the blocks before the first hop: without hops, all."""

    entry: Task
    version: NonNegativeInt
    hops: Annotated[tuple[Hop, ...], Meta(max_length=MAX_HOPS)] = ()

    @cached_property
    def key(self) -> int:
        """Its name in messages. It follows from the content, so that no coordinator has to remember a number."""
        return int.from_bytes(blake3(msgspec.msgpack.encode(self)).digest(6))

    @property
    def tasks(self) -> tuple[str, ...]:
        return (self.entry, *(hop.task for hop in self.hops))

    def blocks_of(self, task: str, block_count: int) -> range:
        """The blocks that one of its tasks computes. blocks: of the model."""
        bounds, index = (0, *(hop.first_block for hop in self.hops), block_count), self.tasks.index(task)
        return range(bounds[index], bounds[index + 1])


class NodeSplit(Struct, frozen=True):
    """The part of one node in the chains of one version."""

    chains: Annotated[tuple[SegmentChain, ...], Meta(max_length=MAX_FLEET_ITEMS)] = ()
    """Of a segment: all that pass it. Of an entry: its own, of which it takes the first that is ready."""
    blocks: BlockNumbers = ()
    """Blocks that the node fetches and times; at least those that it computes."""
    stored_blocks: BlockNumbers = field(default=(), name="present")
    """Set by the agent: those whose files are in the node's store."""
    reason: Text = field(default="", name="why")
    """Why the entry has no chain of the job's cut."""


class LinkMeasurement(Struct, frozen=True, array_like=True):
    """The way from one task to another, as their own messages have found it."""

    rtt_s: NonNegativeFloat
    bytes_per_s: Annotated[float, Meta(ge=1, le=1e12)]
    """Towards the other task, over all brokers on the way."""


class SplitState(Struct, frozen=True, omit_defaults=True):
    """The report of a task that runs blocks to the coordinator."""

    block_s: Annotated[
        dict[NonNegativeInt, Annotated[dict[BlockNumber, NonNegativeFloat], Meta(max_length=MAX_ITEMS)]],
        Meta(max_length=8),
    ] = {}
    """Version -> block -> seconds of one row."""
    links: Annotated[dict[Task, LinkMeasurement], Meta(max_length=MAX_ITEMS)] = {}
    active_chains: ChainKeys = field(default=(), name="taken")
    """Of an entry: for each version the chain that requests take now."""
    draining_chains: ChainKeys = field(default=(), name="draining")
    """Further chains on which requests are under way."""
    byte_inputs: bool | None = None
    """The last inputs that were looked at are whole numbers from 0 to 255, and would travel as one byte each; None: none has come."""
    rows: NonNegativeInt = 0
    """Rows that an entry has answered since its worker began."""
    early_exit_rows: NonNegativeInt = field(default=0, name="early_rows")
    """Those of them that have ended at a side head."""
    error: Text = field(default="", name="trouble")
    """Why the entry does not take its first chain."""
