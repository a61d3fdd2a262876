"""The messages of federated averaging, between one server and its trainers.

`fog_learning.protocols.star.descriptor` describes the protocol.
"""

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
"""A hash of all the updates that went into some weights. It is empty for the initial weights.

A server that rolls back may close a round again with other updates. The branch tells the two results apart.
"""

UpdateKey = tuple[int, tuple[int, ...], Branch]
"""Identifies an update in an average, as (round, slots, branch)."""


def next_branch(previous_branch: Branch, update_keys: Iterable[UpdateKey]) -> Branch:
    """Return the branch that results from applying these updates, in any order, to `previous_branch`."""
    return hashlib.blake2b(repr((previous_branch, sorted(update_keys))).encode(), digest_size=8).hexdigest()


class RoundCall(Struct, frozen=True, tag="Round"):
    """The server's request that a trainer train from these weights.

    With `evaluate`, the trainer first evaluates them on its held-out rows. Without `train`, it only evaluates them.
    """

    round_number: Round = field(name="number")
    weights: Ref
    train: bool = True
    evaluate: bool = field(default=False, name="rate")
    branch: Branch = ""
    """The branch of `weights`."""
    lost_trainers: Annotated[dict[SlotNumber, LostTrainer], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="lost"
    )
    """The trainers that the server has given up on at some point, in jobs that move rows between nodes."""
    gain: Gain | UnsetType = UNSET
    """The factor by which the trainer scales its update, with `participation.by: importance`."""
    steps: Steps | UnsetType = UNSET
    """The number of local steps that the server has chosen, with `local_steps: auto`."""

    @property
    def model(self) -> Ref:
        return self.weights

    @property
    def up_scheme(self) -> None:
        """The compression scheme for the update. It is None, because only a CodedCall can ask for one."""


class Update(ExpiringMessage, frozen=True, tag="Update"):
    """A trainer's answer to a RoundCall.

    `slots` names the data that it trained on. `metrics` are the training metrics (see `rounds.train_metrics`). If the
    call asked for an evaluation, `evaluation` holds the node's result (see `evaluation_sums`).
    """

    round: Round
    weights: Ref | None
    examples: NonNegativeInt
    slots: Slots
    metrics: Metrics = field(default_factory=dict, name="numbers")
    branch: Branch = ""
    """The branch from which the training began. The update is only on time for a round with this branch."""
    evaluation: Metrics = field(default_factory=dict, name="rating")
    generation: NonNegativeInt = field(default=0, name="era")
    """How often the server has given this trainer up as lost, in jobs that move training rows between nodes."""
    borrowed_rows: RowPortions = field(default=(), name="used")
    """The rows of other trainers that went into this update, in jobs that move rows between nodes."""

    def expired_form(self, newer_count: int, keep: int) -> Update | None:
        """Return the update while its sender should keep it for resending, and None afterwards.

        `newer_count` is how many newer updates the sender keeps. An update that may still count in later rounds, up to
        round `keep`, is kept for that many rounds longer.
        """
        return self if newer_count < MAX_SPOOLED_PER_TYPE + keep - self.round else None

    def as_ready_notice(self) -> Update:
        """Return the update without its weights and metrics, to report that they await secure aggregation."""
        return Update(self.round, None, self.examples, self.slots, {}, self.branch)


class NoUpdate(Struct, frozen=True, tag="Trouble"):
    """A trainer's report that it has no update in this round. `reason` is shown to the user."""

    round: Round
    slots: Slots
    reason: Text = field(name="why")


def branch_from_digest(digest: int) -> Branch:
    """Return the branch of a compressed update, which is the digest of the reference model that it began from."""
    return f"{digest:x}"


class CodedCall(
    CatchUpMessage,
    frozen=True,
    tag="C",
    omit_defaults=True,
    rename={"round_number": "n", "model": "m", "receipts": "r", "receipt": "o"},
):
    """The form of RoundCall in a job with compression.

    It also carries receipts, which tell trainers which of their updates have counted. A trainer that cannot reconstruct
    the model or read the receipts sends a CatchUpRequest.
    """

    round_number: Round
    model: ModelDelivery
    receipts: RoundReceipt | None = None
    """The receipts for all trainers, if the call is broadcast."""
    receipt: Receipt | None = None
    """The recipient's receipt, if the call goes to one trainer."""
    train: bool = True
    evaluate: bool = field(default=False, name="rate")
    up_scheme: Scheme | None = field(default=None, name="up")
    """The compression scheme for the update. None means the job's scheme."""
    gain: Gain | UnsetType = UNSET
    rejoined: bool = field(default=False, name="again")
    """Whether the trainer has rejoined, so that the answer to its last CatchUpRequest may be lost."""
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
        # Only a call to a single trainer has a `receipt`, so a broadcast never counts as catching up.
        return self.model.full_model is not None and self.receipt is not None


class CodedUpdate(Update, frozen=True, tag="U", omit_defaults=True):
    """An update whose `weights` are the compressed change of the model.

    It is not kept for resending, because the trainer answers a repeated call with the same update.
    """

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
"""Maps (slot, round) to the ID of that update."""


def update_id_of(update: Update) -> UpdateId | None:
    return update.update_id if isinstance(update, CodedUpdate) else None


class CatchUpRequest(Struct, frozen=True, tag="Behind"):
    """A trainer's request for the model and its receipt. The server answers each with a CatchUp."""

    held_digest: NonNegativeInt = field(name="holds")
    """The digest of the model that the trainer holds, or 0 if it has none."""
    calls_received: NonNegativeInt = field(name="calls")
    """The number of calls that the trainer has received."""
    wanted_digest: NonNegativeInt = field(default=0, name="wants")
    """The digest of the model that the trainer's current call names."""


class CatchUp(CatchUpMessage, frozen=True, tag="CatchUp"):
    """The server's answer to a CatchUpRequest, from which the trainer can reconstruct the newest model.

    It is a separate message type so that the next call does not cancel its transfer on a slow link.
    """

    calls_received: NonNegativeInt = field(name="calls")
    """Copied from the request, so that the trainer knows whether this answer is newer than its last call."""
    model: ModelDelivery
    receipt: Receipt

    @property
    def is_catch_up(self) -> bool:
        return self.model.full_model is not None
