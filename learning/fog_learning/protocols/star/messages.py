"""Messages between a server and its trainers (protocol: fog_learning.protocols.star.descriptor). Coded ones have short names on the wire."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Annotated, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import MAX_SPOOLED_PER_TYPE, CatchUpMessage, ExpiringMessage, Metrics, Ref
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import MAX_FLEET_ITEMS, NonNegativeInt, Round, ShortStr, SlotNumber, Text
from fog_learning.compression.messages import ModelDelivery, Receipt, RoundReceipt, UpdateId
from fog_learning.job.compression_scheme import Scheme
from fog_learning.protocols.offload.movement.messages import LostTrainer, RowPortions
from fog_learning.protocols.rounds.local_steps import Steps
from fog_learning.protocols.rounds.sampling import Gain

Branch = ShortStr
"""Name of the updates that made some weights. A round that is closed again after a fall-back may get others. '' = the first weights."""

UpdateKey = tuple[int, tuple[int, ...], Branch]
"""An update in a mean: (round, slots, branch)."""


def next_branch(previous_branch: Branch, update_keys: Iterable[UpdateKey]) -> Branch:
    """Branch of the weights made from those of branch `previous_branch` with these updates, in any order."""
    return hashlib.blake2b(repr((previous_branch, sorted(update_keys))).encode(), digest_size=8).hexdigest()


class RoundCall(Struct, frozen=True, tag="Round"):
    """Server -> trainers: train from these weights. rate: evaluate them first on the held-out part; train=False: evaluate only."""

    round_number: Round = field(name="number")
    weights: Ref
    train: bool = True
    evaluate: bool = field(default=False, name="rate")
    branch: Branch = ""
    """Branch of these weights."""
    lost_trainers: Annotated[dict[SlotNumber, LostTrainer], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="lost"
    )
    """With moving rows: trainers that the server gave up at some time."""
    gain: Gain | UnsetType = UNSET
    """With `participation.by: importance`."""
    steps: Steps | UnsetType = UNSET
    """With `local_steps: auto`."""

    @property
    def model(self) -> Ref:
        return self.weights

    @property
    def up_scheme(self) -> None:
        """Only a CodedCall can ask for a codec."""


class Update(ExpiringMessage, frozen=True, tag="Update"):
    """Trainer -> sender of the RoundCall. slots: owners of the data in it. numbers: as in `rounds.train_metrics`.

    rating: with `evaluate`, a part as in `evaluation_sums`.
    """

    round: Round
    weights: Ref | None
    examples: NonNegativeInt
    slots: Slots
    metrics: Metrics = field(default_factory=dict, name="numbers")
    branch: Branch = ""
    """Branch of the weights that the training began with; the update counts in a round only if they are that round's."""
    evaluation: Metrics = field(default_factory=dict, name="rating")
    generation: NonNegativeInt = field(default=0, name="era")
    """With moving rows: that of the trainer."""
    borrowed_rows: RowPortions = field(default=(), name="used")
    """With moving rows: those of others in this update."""

    def expired_form(self, newer_count: int, keep: int) -> Update | None:
        """An update that counts also in later rounds stays for as many rounds longer."""
        return self if newer_count < MAX_SPOOLED_PER_TYPE + keep - self.round else None

    def as_ready_notice(self) -> Update:
        """Return the update without its weights and metrics, as a report that the trainer has them."""
        return Update(self.round, None, self.examples, self.slots, {}, self.branch)


class NoUpdate(Struct, frozen=True, tag="Trouble"):
    """Trainer -> server: the trainer has no update in this round. why: the reason, for a person."""

    round: Round
    slots: Slots
    reason: Text = field(name="why")


def branch_from_digest(digest: int) -> Branch:
    """A coded update names the reference model from which it was made, in place of a branch."""
    return f"{digest:x}"


class CodedCall(
    CatchUpMessage,
    frozen=True,
    tag="C",
    omit_defaults=True,
    rename={"round_number": "n", "model": "m", "receipts": "r", "receipt": "o"},
):
    """Server -> trainers: as RoundCall. A trainer that cannot make the model, or read the receipts, says Behind."""

    round_number: Round
    model: ModelDelivery
    receipts: RoundReceipt | None = None
    """In a cast."""
    receipt: Receipt | None = None
    """In a call of one trainer."""
    train: bool = True
    evaluate: bool = field(default=False, name="rate")
    up_scheme: Scheme | None = field(default=None, name="up")
    """None: that of the job."""
    gain: Gain | UnsetType = UNSET
    rejoined: bool = field(default=False, name="again")
    """The trainer has joined anew, so that the answer to its last question may be lost."""
    lost_trainers: Annotated[dict[SlotNumber, LostTrainer], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default_factory=dict, name="lost"
    )
    steps: Steps | UnsetType = UNSET

    @classmethod
    def from_call(cls, call: RoundCall, model: ModelDelivery, up_scheme: Scheme | None) -> CodedCall:
        return cls(
            call.round_number,
            model,
            train=call.train,
            evaluate=call.evaluate,
            gain=call.gain,
            up_scheme=up_scheme,
            lost_trainers=call.lost_trainers,
            steps=call.steps,
        )

    @property
    def branch(self) -> Branch:
        return branch_from_digest(self.model.digest)

    @property
    def is_catch_up(self) -> bool:
        return self.model.full_model is not None and self.receipt is not None


class CodedUpdate(Update, frozen=True, tag="U", omit_defaults=True):
    """Trainer -> server: `weights` is the coded change. No spool keeps it: the trainer answers a repeated call with the same update."""

    round: Round = field(name="n")
    weights: Ref | None = field(name="w")
    examples: NonNegativeInt = field(name="e")
    slots: Slots = field(name="s")
    metrics: Metrics = field(name="x", default_factory=dict)
    branch: Branch = field(name="b", default="")
    update_id: UpdateId | None = field(name="t", default=None)


AnyCall: TypeAlias = RoundCall | CodedCall
AnyUpdate: TypeAlias = Update | CodedUpdate
UpdateIds: TypeAlias = dict[tuple[int, int], UpdateId]
"""(slot, round) -> the stamp of that update."""


def update_id_of(update: Update) -> UpdateId | None:
    return update.update_id if isinstance(update, CodedUpdate) else None


class CatchUpRequest(Struct, frozen=True, tag="Behind"):
    """Trainer -> server: a question for the model and the receipt. Each gets a CatchUp."""

    held_digest: NonNegativeInt = field(name="holds")
    """Digest of the trainer's model; 0: none."""
    calls_received: NonNegativeInt = field(name="calls")
    """Calls that the trainer has heard."""
    wanted_digest: NonNegativeInt = field(default=0, name="wants")
    """Digest of the model of its call."""


class CatchUp(CatchUpMessage, frozen=True, tag="CatchUp"):
    """Server -> trainer: the way to the newest model. It has a type of its own, so that the next call does not cancel it on a slow link."""

    calls_received: NonNegativeInt = field(name="calls")
    """As in the question, so that the trainer knows whether the answer is newer than its last call."""
    model: ModelDelivery
    receipt: Receipt

    @property
    def is_catch_up(self) -> bool:
        return self.model.full_model is not None
