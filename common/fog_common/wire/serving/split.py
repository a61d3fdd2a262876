"""Describes a served model that is split across nodes, and the measurements for choosing the split (ADR 33).

The model is a sequence of blocks, which are runs of layers. The serving job has one task on each node. An *entry* task
takes a request and computes the first blocks, and *segment* tasks on other nodes compute the rest. The path of a
request through these tasks is a *chain*, which the coordinator chooses.
"""

from __future__ import annotations

from functools import cached_property
from typing import Annotated, Final

import msgspec
from blake3 import blake3
from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.wire.types import MAX_ITEMS, FleetItems, Items, ItemsBy, NonNegativeFloat, NonNegativeInt, Task, Text

MAX_HOPS: Final = 8
"""The most segments that may follow the entry."""
BlockNumber = Annotated[int, Meta(ge=0, le=MAX_ITEMS)]
BlockNumbers = Items[BlockNumber]
ChainKeys = Items[NonNegativeInt]


class Hop(Struct, frozen=True, array_like=True):
    """A segment task, which computes the blocks from `first_block` up to those of the next hop."""

    task: Task
    first_block: BlockNumber


class SegmentChain(Struct, frozen=True, dict=True):
    """The path of an entry's requests through one version of the model.

    The entry computes the blocks before the first hop, or all blocks if there are no hops.
    """

    entry: Task
    version: NonNegativeInt
    hops: Annotated[tuple[Hop, ...], Meta(max_length=MAX_HOPS)] = ()

    @cached_property
    def key(self) -> int:
        """The chain's id in messages. It is a hash of the chain, so a restarted coordinator computes the same id."""
        return int.from_bytes(blake3(msgspec.msgpack.encode(self)).digest(6), "big")

    @property
    def tasks(self) -> tuple[str, ...]:
        return (self.entry, *(hop.task for hop in self.hops))

    def blocks_of(self, task: str, block_count: int) -> range:
        """Return the blocks that one of the chain's tasks computes, in a model of `block_count` blocks."""
        bounds = (0, *(hop.first_block for hop in self.hops), block_count)
        index = self.tasks.index(task)
        return range(bounds[index], bounds[index + 1])


class NodeSplit(Struct, frozen=True):
    """The part of one node in the chains of one version."""

    chains: FleetItems[SegmentChain] = ()
    """A segment gets all chains that pass through it. An entry gets its own, and uses the first that is ready."""
    blocks: BlockNumbers = ()
    """The blocks that the node fetches. They include all that it computes."""
    stored_blocks: BlockNumbers = field(default=(), name="present")
    """The blocks whose files the node has downloaded. The node's agent (its daemon) sets this."""
    reason: Text = field(default="", name="why")
    """Why the entry has no chain that splits the model where the job asks for it."""
    is_tight: bool | UnsetType = UNSET
    """The node lacks room for the model twice, so it holds no block that these chains do not need."""
    streams: bool | UnsetType = UNSET
    """The chain without hops loads each block only while it runs. That lets a small canary compare two versions."""
    skips_probes: bool | UnsetType = UNSET
    """No measurement would change the entry's chain."""


class LinkMeasurement(Struct, frozen=True, array_like=True):
    """The link from one task to another, as measured with their own messages."""

    rtt_s: NonNegativeFloat
    bytes_per_s: Annotated[float, Meta(ge=1, le=1e12)]
    """The bandwidth towards the other task, through all brokers on the path."""


class SplitState(Struct, frozen=True, omit_defaults=True):
    """What a task that runs blocks reports to the coordinator."""

    block_s: Annotated[
        dict[NonNegativeInt, ItemsBy[BlockNumber, NonNegativeFloat]],
        Meta(max_length=8),
    ] = {}
    """The seconds that one row takes, by version and block."""
    links: ItemsBy[Task, LinkMeasurement] = {}
    active_chains: ChainKeys = field(default=(), name="taken")
    """For an entry, the chain that the requests for each version take now."""
    draining_chains: ChainKeys = field(default=(), name="draining")
    """The other chains that still have requests in flight."""
    byte_inputs: bool | None = None
    """Whether the last inputs that were inspected are integers from 0 to 255, which travel as one byte each. It is None
    before the first request.
    """
    rows: NonNegativeInt = 0
    """Rows that an entry has answered since its process started."""
    early_exit_rows: NonNegativeInt = field(default=0, name="early_rows")
    """How many of those rows have ended at an early exit, a classifier after a block that was already confident."""
    error: Text = field(default="", name="trouble")
    """Why the entry does not use its first chain."""
    stored_versions: Items[NonNegativeInt] = ()
    """The versions of which the node has fetched all blocks that it was given."""
