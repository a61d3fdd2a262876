"""Messages between a server and its trainers (protocol: fog_learning.protocols.star.descriptor)."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import WHOLE, Fading, Numbers, Ref
from fog_common.runtime.slots import Slots
from fog_common.wire.types import MANY, Round, SlotNumber, Text, Whole, Word
from fog_learning.protocols.offload.movement.messages import Lost, Portions
from fog_learning.protocols.rounds.sampling import Gain

Branch = Word
"""Name of the updates that made some weights. A round that is closed again after a fall-back may get others. '' = the first weights."""

Part = tuple[int, tuple[int, ...], Branch]
"""An update in a mean: (round, slots, branch)."""


def branch_of(before: Branch, parts: Iterable[Part]) -> Branch:
    """Branch of the weights made from those of branch `before` with these updates, in any order."""
    return hashlib.blake2b(repr((before, sorted(parts))).encode(), digest_size=8).hexdigest()


class RoundCall(Struct, frozen=True, tag="Round"):
    """Server -> trainers: train from these weights. rate: evaluate them first on the held-out part; train=False: evaluate only."""

    number: Round
    weights: Ref
    train: bool = True
    rate: bool = False
    branch: Branch = ""
    """Branch of these weights."""
    lost: Annotated[dict[SlotNumber, Lost], Meta(max_length=MANY)] = {}
    """With moving rows: trainers that the server gave up at some time."""
    gain: Gain | UnsetType = UNSET
    """With `participation.by: importance`."""


class Update(Fading, frozen=True, tag="Update"):
    """Trainer -> sender of the RoundCall. slots: owners of the data in it. numbers: as in `rounds.train_metrics`.

    rating: with `rate`, a part as in `rounds.rating`.
    """

    round: Round
    weights: Ref | None
    examples: Whole
    slots: Slots
    numbers: Numbers = field(default_factory=dict)
    branch: Branch = ""
    """Branch of the weights that the training began with; the update counts in a round only if they are that round's."""
    rating: Numbers = field(default_factory=dict)
    era: Whole = 0
    """With moving rows: that of the trainer."""
    used: Portions = ()
    """With moving rows: those of others in this update."""

    def faded(self, newer: int, keep: int) -> Update | None:
        """An update that counts also in later rounds stays for as many rounds longer."""
        return self if newer < WHOLE + keep - self.round else None


class NoUpdate(Struct, frozen=True, tag="Trouble"):
    """Trainer -> server: the trainer has no update in this round. why: the reason, for a person."""

    round: Round
    slots: Slots
    why: Text
