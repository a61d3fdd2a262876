"""What a task reports to the coordinator of its progress.

That is what it waits for, and the rounds that it has closed. Times are in job time, the seconds for which the job has
run.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from fog_common.wire.control.pair_matrix import PackedPairs
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    AnyFloat,
    ArrivalOrder,
    Finite,
    FleetItems,
    ItemsBy,
    Names,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    Text,
)


class Waiting(Struct, frozen=True):
    """What a task is waiting for, as `fogctl job status` prints it.

    The task has `have` of the `need` things that `what` names, and `who` lists the tasks that it still waits for. The
    wait began at `since` and has the deadline `until`, or None. Both are in seconds of job time. `then` says what
    happens at the deadline, as in 'closes in 12 s'.
    """

    what: Text
    have: NonNegativeInt = 0
    need: NonNegativeInt = 0
    who: Names = ()
    since: Finite = 0.0
    until: Finite | None = None
    then: Text = "closes"


class CodecChange(Struct, frozen=True, array_like=True):
    """Says that these tasks use a codec, such as "quantize 4", from this round on. The slowest link comes first."""

    round: NonNegativeInt
    codec: ShortStr
    tasks: Names


CodecChanges = FleetItems[CodecChange]


class RoundRecord(Struct, frozen=True, omit_defaults=True):
    """One closed round in the job's history. `closed_at` is in seconds of job time."""

    round: NonNegativeInt
    closed_at: NonNegativeFloat
    updates: NonNegativeInt = 0
    examples: NonNegativeInt = 0
    numbers: ItemsBy[ShortStr, AnyFloat] = {}
    """The round's metrics, such as loss and accuracy."""
    slots: Annotated[bytes, Meta(max_length=MAX_FLEET_ITEMS)] = b""
    """A bitmap (`Slots.bits`) of the slots whose data is in the round's model. It is empty if the method waits for all
    slots, or does not report them.
    """
    unchosen: Annotated[bytes, Meta(max_length=MAX_FLEET_ITEMS)] = b""
    """A bitmap of the available slots that client sampling left out, or whose updates an asynchronous round defers to a
    later one.
    """
    order: ArrivalOrder = ()
    """The updates of an asynchronous round in order of arrival."""
    pairs: PackedPairs = b""
    """A value for each pair of slots, such as a similarity. Some training methods report it in a few rounds, and
    `Method.pairs` says what it means.
    """
    codecs: CodecChanges = ()
    """What `compression.up: auto` changed for this round. Those of all rounds make a `compression.schedule`."""
