"""The messages between the server and the trainers in asynchronous federated learning (FedBuff).

A *local round* ("turn" on the wire) is one training of one trainer, and each trainer counts its own. The server opens
it with a *call*. Its *base* is the server's model from which it begins. An update *counts* if the server aggregates it.
`descriptor.py` describes the protocol.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import CatchUpMessage, Metrics, Ref
from fog_common.wire.types import AnyFloat, NonNegativeInt, Round, ShortStr, Text
from fog_learning.compression.messages import ModelDelivery, Receipt, UpdateId

SERVER: Final = "server"
MAX_BASES: Final = 4
"""How many models the server accepts as the base of one local round. A repeated call may add a newer one."""


class ModelVersion(Struct, frozen=True, array_like=True):
    """Identifies one of the server's models.

    `version` is the number of closed rounds. `branch` is a hash of their updates, which is needed because a round may
    be closed again with other updates after a rollback.
    """

    version: Round
    branch: ShortStr


ModelVersions = Annotated[tuple[ModelVersion, ...], Meta(min_length=1, max_length=MAX_BASES)]


class LocalRoundCall(Struct, frozen=True, tag="TurnCall"):
    """The server's request for the update of a local round.

    `bases` lists the models from which the update may be trained, oldest first, and `model` is the last of them. A
    trainer ignores an outdated call, and answers a repeated one again.
    """

    local_round: Round = field(name="turn")
    bases: ModelVersions
    model: Ref = field(name="weights")


class CodedLocalRoundCall(CatchUpMessage, frozen=True, tag="CodedTurnCall"):
    """The form of LocalRoundCall in a job with compression.

    `model` lets the trainer reconstruct the last base, and holds either compressed differences between the server's
    models or the full model. `receipt` says which of the trainer's earlier updates have counted.
    """

    local_round: Round = field(name="turn")
    bases: ModelVersions
    model: ModelDelivery
    receipt: Receipt

    @property
    def is_catch_up(self) -> bool:
        """Whether this brings the full model to a trainer that is new or behind. Such bytes are counted separately."""
        return self.model.full_model is not None


class FullModelRequest(Struct, frozen=True, tag="TurnBehind"):
    """A trainer's report that the model differences in a call apply to no model that it holds.

    The server answers with the full model, at most once for each update.
    """

    local_round: Round = field(name="turn")


class LocalRoundUpdate(Struct, frozen=True, tag="TurnUpdate", omit_defaults=True):
    """A trainer's update, as the change from its base. Only the first one for an open local round counts."""

    local_round: Round = field(name="turn")
    base: ModelVersion
    change: Ref
    examples: NonNegativeInt
    loss: AnyFloat | UnsetType = UNSET
    digest: NonNegativeInt = 0
    """With compression, the digest of the base as the trainer reconstructed it."""
    update_id: UpdateId | None = field(default=None, name="stamp")
    """With compression, the ID by which a later receipt names this update."""
    metrics: Metrics | UnsetType = UNSET
    """The further metrics of a user's own training code, named `train_NAME`."""

    @property
    def all_metrics(self) -> Metrics:
        """The loss, if there is one, together with the other metrics."""
        loss = {} if self.loss is UNSET else {"loss": self.loss}
        return {**(self.metrics or {}), **loss}


class LocalRoundFailed(Struct, frozen=True, tag="TurnTrouble"):
    """A trainer's report that the training of an open local round failed. `reason` is shown to the user."""

    local_round: Round = field(name="turn")
    reason: Text = field(name="why")


class EvaluationCall(Struct, frozen=True, tag="EvaluationCall"):
    """The server's request to evaluate a model on the trainer's held-out rows.

    Without compression the full model is sent, with the digest 0.
    """

    base: ModelVersion
    model: ModelDelivery


class EvaluationAnswer(Struct, frozen=True, tag="EvaluationAnswer", omit_defaults=True):
    """A trainer's answer to the EvaluationCall with this `base` and `digest`.

    `metrics` is a partial result that the server pools with the others (`evaluation_sums`). If it is empty,
    `reason` tells the user why.
    """

    base: ModelVersion
    digest: NonNegativeInt
    metrics: Metrics = field(default={}, name="part")
    reason: Text = field(default="", name="why")
    needs_full_model: bool = field(default=False, name="behind")
    """Whether the call's differences apply to no model that the trainer holds. It is then sent the full model, once."""
