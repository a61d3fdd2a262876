"""Messages of a star whose job compresses (protocol: fog_learning.compression). Their fields have short names on the wire."""

from __future__ import annotations

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.runtime.machine import Catching, Numbers, Ref
from fog_common.runtime.slots import Slots
from fog_common.wire.types import Round, Whole
from fog_learning.compression.messages import Delivery, Receipt, RoundReceipt, Stamp
from fog_learning.job.scheme import Scheme
from fog_learning.protocols.rounds.sampling import Gain
from fog_learning.protocols.star.messages import Branch, Update


def branch_at(digest: int) -> Branch:
    """A coded update names the reference model from which it was made, in place of a branch."""
    return f"{digest:x}"


class CodedCall(Catching, frozen=True, tag="C", omit_defaults=True, rename={"number": "n", "model": "m", "receipts": "r", "receipt": "o"}):
    """Server -> trainers: as RoundCall. A trainer that cannot make the model, or read the receipts, says Behind."""

    number: Round
    model: Delivery
    receipts: RoundReceipt | None = None
    """In a cast."""
    receipt: Receipt | None = None
    """In a call of one trainer."""
    train: bool = True
    rate: bool = False
    up: Scheme | None = None
    """None: that of the job."""
    gain: Gain | UnsetType = UNSET
    again: bool = False
    """The trainer has joined anew, so that the answer to its last question may be lost."""

    @property
    def branch(self) -> Branch:
        return branch_at(self.model.digest)

    @property
    def catches_up(self) -> bool:
        return self.model.whole is not None and self.receipt is not None


class CodedUpdate(Update, frozen=True, tag="U", omit_defaults=True):
    """Trainer -> server: `weights` is the coded change. No spool keeps it: the trainer answers a repeated call with the same update."""

    round: Round = field(name="n")
    weights: Ref | None = field(name="w")
    examples: Whole = field(name="e")
    slots: Slots = field(name="s")
    numbers: Numbers = field(name="x", default_factory=dict)
    branch: Branch = field(name="b", default="")
    stamp: Stamp | None = field(name="t", default=None)


class Behind(Struct, frozen=True, tag="Behind"):
    """Trainer -> server: a question for the model and the receipt. Each gets a CatchUp."""

    holds: Whole
    """Digest of the trainer's model; 0: none."""
    calls: Whole
    """Calls that the trainer has heard."""
    wants: Whole = 0
    """Digest of the model of its call."""


class CatchUp(Catching, frozen=True, tag="CatchUp"):
    """Server -> trainer: the way to the newest model. It has a type of its own, so that the next call does not cancel it on a slow link."""

    calls: Whole
    """As in the question, so that the trainer knows whether the answer is newer than its last call."""
    model: Delivery
    receipt: Receipt

    @property
    def catches_up(self) -> bool:
        return self.model.whole is not None
