"""Messages of asynchronous rounds (protocol: fog_learning.protocols.buffered.descriptor)."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import Catching, Numbers, Ref
from fog_common.wire.types import AnyFloat, Round, Text, Whole, Word
from fog_learning.compression.messages import Delivery, Receipt, Stamp

SERVER: Final = "server"
MOST_BASES: Final = 4


class Base(Struct, frozen=True, array_like=True):
    """The name of a model of the server. version: rounds closed; branch: digest of their updates, since a round may be closed again."""

    version: Round
    branch: Word


Bases = Annotated[tuple[Base, ...], Meta(min_length=1, max_length=MOST_BASES)]


class TurnCall(Struct, frozen=True, tag="TurnCall"):
    """Server -> trainer: the update of this turn is wanted. A trainer ignores an older one, and answers one that comes again once more.

    bases: models from which the update may be made, the oldest first; model: the last of them.
    """

    turn: Round
    bases: Bases
    model: Ref = field(name="weights")


class CodedTurnCall(Catching, frozen=True, tag="CodedTurnCall"):
    """As TurnCall, in a job that compresses. model: the way to the reference model of the last base; receipt: of the trainer's earlier turns."""

    turn: Round
    bases: Bases
    model: Delivery
    receipt: Receipt

    @property
    def catches_up(self) -> bool:
        return self.model.whole is not None


class TurnBehind(Struct, frozen=True, tag="TurnBehind"):
    """Trainer -> server: the changes of a call lead from no model here. The server answers once for each update, with the whole model."""

    turn: Round


class TurnUpdate(Struct, frozen=True, tag="TurnUpdate", omit_defaults=True):
    """Trainer -> server: the update of a turn, as the change of its base. Only the first one of an open turn counts."""

    turn: Round
    base: Base
    change: Ref
    examples: Whole
    loss: AnyFloat | UnsetType = UNSET
    digest: Whole = 0
    """With compression: that of the base's reference model."""
    stamp: Stamp | None = None
    metrics: Numbers | UnsetType = UNSET
    """A Learner's `train_NAME`."""

    @property
    def numbers(self) -> Numbers:
        """The loss and the metrics, as far as there are any."""
        return {**(self.metrics or {}), **({} if self.loss is UNSET else {"loss": self.loss})}


class TurnTrouble(Struct, frozen=True, tag="TurnTrouble"):
    """Trainer -> server: the training of an open turn failed. why: the reason, for a person."""

    turn: Round
    why: Text


class EvaluationCall(Struct, frozen=True, tag="EvaluationCall"):
    """Server -> trainer: evaluate this model on the held-out rows. Without compression the model comes whole, with the digest 0."""

    base: Base
    model: Delivery


class EvaluationAnswer(Struct, frozen=True, tag="EvaluationAnswer", omit_defaults=True):
    """Trainer -> server. base, digest: those of the call; part: as in `core.evaluation_sums`; why: the reason if there is none, for a person."""

    base: Base
    digest: Whole
    part: Numbers = {}
    why: Text = ""
    behind: bool = False
    """The changes of the call lead from no model here. The server answers once, with the whole model."""
