"""Messages of asynchronous rounds (protocol: fog_learning.protocols.buffered.descriptor)."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import CatchUpMessage, Metrics, Ref
from fog_common.wire.types import AnyFloat, NonNegativeInt, Round, ShortStr, Text
from fog_learning.compression.messages import ModelDelivery, Receipt, UpdateId

SERVER: Final = "server"
MAX_BASES: Final = 4


class ModelVersion(Struct, frozen=True, array_like=True):
    """The name of a model of the server. version: rounds closed; branch: digest of their updates, since a round may be closed again."""

    version: Round
    branch: ShortStr


ModelVersions = Annotated[tuple[ModelVersion, ...], Meta(min_length=1, max_length=MAX_BASES)]


class LocalRoundCall(Struct, frozen=True, tag="TurnCall"):
    """Server -> trainer: the update of this turn is wanted. A trainer ignores an older one, and answers one that comes again once more.

    bases: models from which the update may be made, the oldest first; model: the last of them.
    """

    local_round: Round = field(name="turn")
    bases: ModelVersions
    model: Ref = field(name="weights")


class CodedLocalRoundCall(CatchUpMessage, frozen=True, tag="CodedTurnCall"):
    """As LocalRoundCall, in a job that compresses. model: the way to the reference model of the last base; receipt: of the trainer's earlier turns."""

    local_round: Round = field(name="turn")
    bases: ModelVersions
    model: ModelDelivery
    receipt: Receipt

    @property
    def is_catch_up(self) -> bool:
        return self.model.full_model is not None


class FullModelRequest(Struct, frozen=True, tag="TurnBehind"):
    """Trainer -> server: the changes of a call lead from no model here. The server answers once for each update, with the whole model."""

    local_round: Round = field(name="turn")


class LocalRoundUpdate(Struct, frozen=True, tag="TurnUpdate", omit_defaults=True):
    """Trainer -> server: the update of a turn, as the change of its base. Only the first one of an open turn counts."""

    local_round: Round = field(name="turn")
    base: ModelVersion
    change: Ref
    examples: NonNegativeInt
    loss: AnyFloat | UnsetType = UNSET
    digest: NonNegativeInt = 0
    """With compression: that of the base's reference model."""
    update_id: UpdateId | None = field(default=None, name="stamp")
    metrics: Metrics | UnsetType = UNSET
    """A Learner's `train_NAME`."""

    @property
    def all_metrics(self) -> Metrics:
        """The loss and the metrics, as far as there are any."""
        return {**(self.metrics or {}), **({} if self.loss is UNSET else {"loss": self.loss})}


class LocalRoundFailed(Struct, frozen=True, tag="TurnTrouble"):
    """Trainer -> server: the training of an open turn failed. why: the reason, for a person."""

    local_round: Round = field(name="turn")
    reason: Text = field(name="why")


class EvaluationCall(Struct, frozen=True, tag="EvaluationCall"):
    """Server -> trainer: evaluate this model on the held-out rows. Without compression the model comes whole, with the digest 0."""

    base: ModelVersion
    model: ModelDelivery


class EvaluationAnswer(Struct, frozen=True, tag="EvaluationAnswer", omit_defaults=True):
    """Trainer -> server. base, digest: those of the call; part: as in `core.evaluation_sums`; why: the reason if there is none, for a person."""

    base: ModelVersion
    digest: NonNegativeInt
    metrics: Metrics = field(default={}, name="part")
    reason: Text = field(default="", name="why")
    needs_full_model: bool = field(default=False, name="behind")
    """The changes of the call lead from no model here. The server answers once, with the whole model."""
