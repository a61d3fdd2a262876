"""Messages of a cluster whose links are compressed (docs/methods/fog.md). An update is a Contribution with `stamps`."""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.runtime.machine import Catching
from fog_common.runtime.slots import Slots
from fog_common.wire.types import MANY, Round, Whole, Word
from fog_learning.compression.messages import Delivery, Receipt
from fog_learning.protocols.rounds.sampling import Gains
from fog_learning.protocols.tree.evaluation import Evaluate
from fog_learning.protocols.tree.messages import Line


def sender_key(slot: int, task: str) -> str:
    """The name of a sender in stamps and receipts: its slot, or the task of a head."""
    return task if slot < 0 else str(slot)


def slot_of(key: str) -> int:
    """-1 for the key of a head."""
    return int(key) if key.isascii() and key.isdigit() else -1


class LeanCall(Struct, frozen=True, tag="LeanCall", omit_defaults=True):
    """Head -> member: as Call, with the way to the root's reference model in place of weights. An older one is only noted."""

    number: Round
    line: Line
    model: Delivery
    receipts: Annotated[dict[Word, Receipt], Meta(max_length=MANY)] = {}
    """The root's, for the member and the senders below it."""
    chosen: Slots | None = None
    gains: Gains | UnsetType = UNSET
    again: bool = False
    """One of the two tasks has joined anew, so that the member's last question may stay without an answer."""
    evaluate: Evaluate | UnsetType = UNSET


class Lagging(Struct, frozen=True, tag="Lagging"):
    """Member -> head: the changes of a call do not begin at the sender's model. Each gets a ModelWay."""

    holds: Whole
    """Digest of that model; 0: none."""


class ModelWay(Catching, frozen=True, tag="ModelWay"):
    """Head -> member: from the member's model to that of the head's newest call. A later call does not cancel this message."""

    model: Delivery

    @property
    def catches_up(self) -> bool:
        return self.model.whole is not None
