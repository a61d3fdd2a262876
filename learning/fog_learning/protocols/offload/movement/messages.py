"""Messages of examples that move between trainers."""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.runtime.machine import Ref, RowMessage
from fog_common.wire.control.slots import Slots
from fog_common.wire.facts import NodeLink
from fog_common.wire.types import MANY, Amount, Round, SlotNumber, Whole


class Portion(Struct, frozen=True, array_like=True, order=True):
    """The rows of a parcel that are processed together. portion 0: those due in the round in which they were sent; 1: those of its last interval, due
    in the next one."""

    owner: SlotNumber
    round: Round
    number: Annotated[int, Meta(ge=0, le=1)]


Portions = Annotated[tuple[Portion, ...], Meta(max_length=MANY)]


class RowParcel(RowMessage, frozen=True, tag="Parcel"):
    """Owner -> another trainer: rows that arrived at the owner in the intervals first … last, the last one of the round `round`."""

    slot: SlotNumber
    """The owner."""
    round: Round
    first: Round
    last: Round
    rows: Ref
    era: Whole
    """That of the receiver, by the owner's newest call."""
    rate: Amount
    """Rows in an interval, on average."""
    open: Round
    """The owner asks no more about parcels of earlier rounds."""


class Used(Struct, frozen=True, tag="Used"):
    """Receiver -> owner: these portions are used up. by: round of the update with their rows."""

    slot: SlotNumber
    """The receiver."""
    portions: Portions
    by: Round


class RowReport(Struct, frozen=True, tag="Report"):
    """Trainer -> planner: its measurements of a round."""

    slot: SlotNumber
    round: Round
    arrived: Amount
    """Rows in an interval."""
    row_s: Amount
    """Seconds to process a row."""
    row_bytes: Amount
    age: Whole = 0
    """Rounds since it last processed rows."""
    reach: Slots | UnsetType = UNSET
    """If it moves: the slots that it expects to stay in range for as long as the next plan holds."""
    link: NodeLink | UnsetType = UNSET
    """Its interface to them."""


class RowNode(Struct, frozen=True):
    """A node as the plan sees it."""

    report: RowReport
    link: NodeLink


class Flows(Struct, frozen=True, tag="Flows"):
    """Planner -> trainer: how it shares out the rows that arrive from now on; a value as `fog_learning.protocols.offload.movement.row_ops` reads it."""

    round: Round
    """In which the plan was made; an older plan than the present one is dropped."""
    flows: Ref
    discard: Amount
    """Price of a discarded row."""
    planned: Annotated[tuple[Amount, ...], Meta(max_length=3)] = ()
    """What a row that arrives is to cost on average, by costs.PARTS."""


class Lost(Struct, frozen=True, array_like=True):
    """A trainer that the server gave up."""

    era: Whole
    """Number of times."""
    since: Round = 0
    """Of portions from earlier rounds nothing is known any more; they count as used."""
    used: Portions = ()
    """Portions in its updates that counted."""

    def has(self, portion: Portion) -> bool:
        return portion.round < self.since or portion in self.used
