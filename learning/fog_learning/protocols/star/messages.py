"""Messages between a server and its trainers (protocol: fog_learning.protocols.star.descriptor). Coded ones have short names on the wire."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Annotated, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import WHOLE, Catching, Fading, Numbers, Ref
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import MANY, Round, SlotNumber, Text, Whole, Word
from fog_learning.compression.messages import Delivery, Receipt, RoundReceipt, Stamp
from fog_learning.job.compression_scheme import Scheme
from fog_learning.protocols.offload.movement.messages import Lost, Portions
from fog_learning.protocols.rounds.local_steps import Steps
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
    steps: Steps | UnsetType = UNSET
    """With `local_steps: auto`."""

    @property
    def model(self) -> Ref:
        return self.weights

    @property
    def up(self) -> None:
        """Only a CodedCall can ask for a codec."""


class Update(Fading, frozen=True, tag="Update"):
    """Trainer -> sender of the RoundCall. slots: owners of the data in it. numbers: as in `rounds.train_metrics`.

    rating: with `rate`, a part as in `evaluation_sums`.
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

    def as_ready(self) -> Update:
        """Return the update without its weights and metrics, as a report that the trainer has them."""
        return Update(self.round, None, self.examples, self.slots, {}, self.branch)


class NoUpdate(Struct, frozen=True, tag="Trouble"):
    """Trainer -> server: the trainer has no update in this round. why: the reason, for a person."""

    round: Round
    slots: Slots
    why: Text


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
    lost: Annotated[dict[SlotNumber, Lost], Meta(max_length=MANY)] = field(default_factory=dict)
    steps: Steps | UnsetType = UNSET

    @classmethod
    def of(cls, call: RoundCall, model: Delivery, up: Scheme | None) -> CodedCall:
        return cls(call.number, model, train=call.train, rate=call.rate, gain=call.gain, up=up, lost=call.lost, steps=call.steps)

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


AnyCall: TypeAlias = RoundCall | CodedCall
AnyUpdate: TypeAlias = Update | CodedUpdate
Stamps: TypeAlias = dict[tuple[int, int], Stamp]
"""(slot, round) -> the stamp of that update."""


def stamp_of(update: Update) -> Stamp | None:
    return update.stamp if isinstance(update, CodedUpdate) else None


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
