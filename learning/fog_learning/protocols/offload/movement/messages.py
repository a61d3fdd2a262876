"""Messages of examples that move between trainers."""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import Ref, RowMessage
from fog_common.wire.control.slots import Slots
from fog_common.wire.facts import NodeLink
from fog_common.wire.types import MAX_FLEET_ITEMS, NonNegativeFloat, NonNegativeInt, Round, SlotNumber


class RowPortion(Struct, frozen=True, array_like=True, order=True):
    """The rows of a parcel that are processed together. portion 0: those due in the round in which they were sent; 1: those of its last interval, due
    in the next one."""

    owner: SlotNumber
    round: Round
    part_index: Annotated[int, Meta(ge=0, le=1)]


RowPortions = Annotated[tuple[RowPortion, ...], Meta(max_length=MAX_FLEET_ITEMS)]


class RowTransfer(RowMessage, frozen=True, tag="Parcel"):
    """Owner -> another trainer: rows that arrived at the owner in the intervals first … last, the last one of the round `round`."""

    slot: SlotNumber
    """The owner."""
    round: Round
    first_interval: Round = field(name="first")
    last_interval: Round = field(name="last")
    rows: Ref
    generation: NonNegativeInt = field(name="era")
    """That of the receiver, by the owner's newest call."""
    rows_per_interval: NonNegativeFloat = field(name="rate")
    """Rows in an interval, on average."""
    oldest_open_round: Round = field(name="open")
    """The owner asks no more about parcels of earlier rounds."""


class RowsUsed(Struct, frozen=True, tag="Used"):
    """Receiver -> owner: these portions are used up. by: round of the update with their rows."""

    slot: SlotNumber
    """The receiver."""
    portions: RowPortions
    used_in_round: Round = field(name="by")


class RowReport(Struct, frozen=True, tag="Report"):
    """Trainer -> planner: its measurements of a round."""

    slot: SlotNumber
    round: Round
    rows_per_interval: NonNegativeFloat = field(name="arrived")
    """Rows in an interval."""
    row_s: NonNegativeFloat
    """Seconds to process a row."""
    row_bytes: NonNegativeFloat
    rounds_since_timed: NonNegativeInt = field(default=0, name="age")
    """Rounds since it last processed rows."""
    reachable_slots: Slots | UnsetType = field(default=UNSET, name="reach")
    """If it moves: the slots that it expects to stay in range for as long as the next plan holds."""
    link: NodeLink | UnsetType = UNSET
    """Its interface to them."""


class RowNode(Struct, frozen=True):
    """A node as the plan sees it."""

    report: RowReport
    link: NodeLink


class FlowPlan(Struct, frozen=True, tag="Flows"):
    """Planner -> trainer: how it shares out the rows that arrive from now on; a value as `fog_learning.protocols.offload.movement.row_ops` reads it."""

    round: Round
    """In which the plan was made; an older plan than the present one is dropped."""
    flows: Ref
    discard_price: NonNegativeFloat = field(name="discard")
    """Price of a discarded row."""
    planned_costs: Annotated[tuple[NonNegativeFloat, ...], Meta(max_length=3)] = field(default=(), name="planned")
    """What a row that arrives is to cost on average, by costs.PARTS."""


class LostTrainer(Struct, frozen=True, array_like=True):
    """A trainer that the server gave up."""

    generation: NonNegativeInt
    """Number of times."""
    known_from_round: Round = 0
    """Of portions from earlier rounds nothing is known any more; they count as used."""
    used_portions: RowPortions = ()
    """Portions in its updates that counted."""

    def has_used(self, portion: RowPortion) -> bool:
        return portion.round < self.known_from_round or portion in self.used_portions
