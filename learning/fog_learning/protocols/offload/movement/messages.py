"""The messages with which training rows move between trainers.

The method is network-aware learning (Tu et al. 2020). Rows arrive at a trainer, their "owner", in time steps called
intervals, of which each round has several. A planner tells the owner which fractions of the rows to send to cheaper
nodes or to discard. Its "generation" is the number of times that the server has given it up as lost.

`row_queue.py` describes the protocol.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import Ref, RowMessage
from fog_common.wire.control.slots import Slots
from fog_common.wire.facts import NodeLink
from fog_common.wire.types import MAX_FLEET_ITEMS, NonNegativeFloat, NonNegativeInt, Round, SlotNumber


class RowPortion(Struct, frozen=True, array_like=True, order=True):
    """The rows of a transfer that are processed in the same round.

    The portion with `part_index` 0 is due in the round in which it was sent. That with 1 holds the rows of that round's
    last interval, which are due in the next round.
    """

    owner: SlotNumber
    round: Round
    part_index: Annotated[int, Meta(ge=0, le=1)]


RowPortions = Annotated[tuple[RowPortion, ...], Meta(max_length=MAX_FLEET_ITEMS)]


class RowTransfer(RowMessage, frozen=True, tag="Parcel"):
    """Rows that their owner sends to another trainer.

    They arrived from `first_interval` to `last_interval`, which is the last interval of `round`.
    """

    slot: SlotNumber
    """The owner's slot."""
    round: Round
    first_interval: Round = field(name="first")
    last_interval: Round = field(name="last")
    rows: Ref
    generation: NonNegativeInt = field(name="era")
    """The receiver's generation, as the server last announced it to the owner."""
    rows_per_interval: NonNegativeFloat = field(name="rate")
    """The mean number of rows in an interval."""
    oldest_open_round: Round = field(name="open")
    """The owner no longer asks about transfers of earlier rounds."""


class RowsUsed(Struct, frozen=True, tag="Used"):
    """Tells an owner that the receiver has trained on these portions, in its update of `used_in_round`."""

    slot: SlotNumber
    """The receiver's slot."""
    portions: RowPortions
    used_in_round: Round = field(name="by")


class RowReport(Struct, frozen=True, tag="Report"):
    """A trainer's measurements of a round, which it sends to the planner."""

    slot: SlotNumber
    round: Round
    rows_per_interval: NonNegativeFloat = field(name="arrived")
    """The number of rows that arrive in an interval."""
    row_s: NonNegativeFloat
    """Seconds to process a row."""
    row_bytes: NonNegativeFloat
    rounds_since_timed: NonNegativeInt = field(default=0, name="age")
    """The number of rounds since the trainer last processed rows."""
    reachable_slots: Slots | UnsetType = field(default=UNSET, name="reach")
    """For a mobile trainer, the slots that it expects to stay in range for as long as the next FlowPlan holds."""
    link: NodeLink | UnsetType = UNSET
    """The latency, bandwidth and energy costs of a mobile trainer's connection to those slots."""


class RowNode(Struct, frozen=True):
    """What the planner knows about a trainer: its measurements, and the speed and energy costs of its connection."""

    report: RowReport
    link: NodeLink


class FlowPlan(Struct, frozen=True, tag="Flows"):
    """Tells a trainer how to distribute the rows that arrive from now on."""

    round: Round
    """The round in which the plan was made. A trainer ignores a plan that is older than its current one."""
    flows: Ref
    """The fraction of the rows to send to each receiver, and the fraction to discard (see `row_ops.py`)."""
    discard_price: NonNegativeFloat = field(name="discard")
    """The cost that the planner assigns to discarding a row."""
    planned_costs: Annotated[tuple[NonNegativeFloat, ...], Meta(max_length=3)] = field(default=(), name="planned")
    """The planned mean cost of an arriving row, split into processing, sending and discarding."""


class LostTrainer(Struct, frozen=True, array_like=True):
    """What the server announces about a trainer that it has given up."""

    generation: NonNegativeInt
    """The number of times that it was given up."""
    known_from_round: Round = 0
    """Portions from earlier rounds are no longer remembered, and count as used."""
    used_portions: RowPortions = ()
    """The portions in those of its updates that the server aggregated."""

    def has_used(self, portion: RowPortion) -> bool:
        return portion.round < self.known_from_round or portion in self.used_portions
