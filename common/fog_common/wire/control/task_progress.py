"""What a task reports of its progress: what it waits for, and the rounds that it has closed."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from fog_common.wire.control.pair_matrix import PackedPairs
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    MAX_ITEMS,
    AnyFloat,
    ArrivalOrder,
    Finite,
    Names,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    Text,
)


class Waiting(Struct, frozen=True):
    """Reason for which a task waits, printed by `fogctl job status`. since, until: seconds of job time; until is None without a deadline.
    then: what the task does at `until`, before 'in 12 s'."""

    what: Text
    have: NonNegativeInt = 0
    need: NonNegativeInt = 0
    who: Names = ()
    since: Finite = 0.0
    until: Finite | None = None
    then: Text = "closes"


class RoundRecord(Struct, frozen=True, omit_defaults=True):
    """One closed round in the job's history. closed_at: seconds of job time."""

    round: NonNegativeInt
    closed_at: NonNegativeFloat
    updates: NonNegativeInt = 0
    examples: NonNegativeInt = 0
    numbers: Annotated[dict[ShortStr, AnyFloat], Meta(max_length=MAX_ITEMS)] = {}
    """Measurements of the round: loss, accuracy and others of the method."""
    slots: Annotated[bytes, Meta(max_length=MAX_FLEET_ITEMS)] = b""
    """Slots.bits of the slots whose data is in the round's model; b"" if the method waits for all of them, or does not tell."""
    unchosen: Annotated[bytes, Meta(max_length=MAX_FLEET_ITEMS)] = b""
    """Slots.bits of the live slots that client sampling left out of the round, or whose updates an asynchronous round leaves for later ones."""
    order: ArrivalOrder = ()
    pairs: PackedPairs = b""
    """A number for each pair of slots, in a few rounds of a method that says what it means (`Method.pairs`)."""
