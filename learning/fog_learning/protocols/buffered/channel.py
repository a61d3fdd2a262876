"""Decide how models and updates travel in asynchronous federated learning (FedBuff): in full, or compressed.

The server and each trainer hold one end of a *channel*, so that their own logic is the same in both cases. The
docstrings of the plain classes describe the interface. Nothing here does I/O.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import Command, Machine, OpCompleted, Ref, RunOp, Tag
from fog_learning.compression.channel import (
    CallModel,
    CompressedClientChannel,
    CompressedServerChannel,
    PlainClientChannel,
    PlainServerChannel,
)
from fog_learning.compression.messages import ModelDelivery
from fog_learning.protocols.buffered.messages import (
    CodedLocalRoundCall,
    LocalRoundCall,
    LocalRoundUpdate,
    ModelVersions,
)


class PlainBufferServerChannel(PlainServerChannel):
    """The server's channel that sends full models and receives uncompressed changes."""

    __slots__ = ()

    @property
    def up_scheme_name(self) -> str | None:
        """The name of the updates' compression scheme, which the aggregation needs to decode them."""
        return None

    def call(
        self, slot: int, local_round: int, bases: ModelVersions, weights: Ref
    ) -> LocalRoundCall | CodedLocalRoundCall:
        """Return the call for a trainer's local round.

        `bases` lists the model versions from which it may train, and `weights` is the model of the last one. The call
        is a `CodedLocalRoundCall` if the model is compressed.
        """
        return LocalRoundCall(local_round, bases, weights)

    def evaluation_model(self, weights: Ref, held_digest: int) -> ModelDelivery:
        """Return what trainers need to reconstruct `weights`, if they last evaluated the model with `held_digest`."""
        return ModelDelivery(0, full_model=weights)

    def request_full_model(self, slot: int) -> bool:
        """Handle a FullModelRequest, and return whether to call that trainer again."""
        return False

    def record_answer(self, slot: int, update: LocalRoundUpdate) -> None:
        """Record that a trainer's update has arrived, whether or not it will count."""

    def check_update_op(self, update: LocalRoundUpdate, template: Ref, tag: Tag) -> RunOp:
        """Return the op that fails unless the update fits `template`, the server's weights."""
        return RunOp("vet", {"add": update.change, "like": template}, tag)

    def count_update(self, slot: int, update: LocalRoundUpdate) -> None:
        """Record that the update counts, for the receipt in the trainer's next call."""

    def order_commands(self, commands: list[Command]) -> list[Command]:
        """Order the server's commands for one event so that no model gets into its checkpoint's replica.

        With compression, it leaves out the models.
        """
        return commands


class CompressedBufferServerChannel(CompressedServerChannel, PlainBufferServerChannel):
    """The server's channel that sends a trainer the changes since the model of its last update, and a receipt."""

    @property
    def up_scheme_name(self) -> str:
        return str(self.up_scheme)

    def call(self, slot: int, local_round: int, bases: ModelVersions, weights: Ref) -> CodedLocalRoundCall:
        return CodedLocalRoundCall(
            local_round,
            bases,
            self.delivery_for(slot),
            # The trainer's updates of earlier local rounds can no longer count.
            replace(self.receipts.receipt_for(slot), oldest_open_round=local_round),
        )

    def evaluation_model(self, weights: Ref, held_digest: int) -> ModelDelivery:
        # The reference is the server's copy of the model as trainers decode it, with its latest changes.
        return self.main_reference.delivery_since(held_digest)

    def request_full_model(self, slot: int) -> bool:
        """Arrange for the trainer to get the full model, at most once for each update. Digest 0 means no model."""
        # A trainer without an entry is assumed to hold the first model, or the last one that was sent to all.
        held_digest = self.held_digests.get(slot, self.broadcast_digest)
        self.held_digests[slot] = 0
        return held_digest != 0

    def record_answer(self, slot: int, update: LocalRoundUpdate) -> None:
        self.record_update_id(slot, update.update_id)
        self.held_digests[slot] = update.digest

    def check_update_op(self, update: LocalRoundUpdate, template: Ref, tag: Tag) -> RunOp:
        return RunOp("expand_update", {"add": update.change, "like": template}, tag, {"allowed": self.up_scheme_name})

    def count_update(self, slot: int, update: LocalRoundUpdate) -> None:
        self.receipts.count_update(slot, update.local_round, update.update_id.fingerprint if update.update_id else 0)

    def order_commands(self, commands: list[Command]) -> list[Command]:
        """Put the ops first, because commands that follow SaveCheckpoint are stored with the models that they name.

        The step that closes a round may also start its evaluation and the next round's aggregation.
        """
        ops = [command for command in commands if isinstance(command, RunOp)]
        others = [command for command in commands if not isinstance(command, RunOp)]
        return [*ops, *others]


class PlainBufferTrainerChannel(PlainClientChannel):
    """The trainer's channel that receives full models and sends uncompressed changes."""

    __slots__ = ()

    has_state = False
    """Whether the trainer must save a checkpoint before it sends each update."""

    def receive(self, call: LocalRoundCall | CodedLocalRoundCall) -> ModelDelivery | UnsetType:
        """Record a call, and return what to pass as its model to the inherited methods `fetch` and `encode`.

        `fetch` reconstructs that model, and `encode` compresses the update. UNSET means to pass the call's weights.
        """
        return UNSET

    def on_fetched(self, event: OpCompleted) -> None:
        """Handle the result of an op from `fetch`, which reconstructs the model of a call."""

    def on_fetch_failed(self, model: CallModel) -> bool:
        """Record that an op from `fetch` has failed, and return whether a full model would help."""
        return False

    def prepare_update(self, update: LocalRoundUpdate, event: OpCompleted, now: float) -> LocalRoundUpdate:
        """Handle the result of the op that made an update, and return the update with the channel's fields added."""
        return update

    def remembers_update(self, update: LocalRoundUpdate) -> bool:
        """Whether a repeated call must get this same update.

        Computing it again would take its values out of the error-feedback residual twice.
        """
        return False


class CompressedBufferTrainerChannel(CompressedClientChannel, PlainBufferTrainerChannel):
    """The trainer's channel that reconstructs each model from the server's changes, and gives each update an ID."""

    has_state = True

    def receive(self, call: LocalRoundCall | CodedLocalRoundCall) -> ModelDelivery | UnsetType:
        assert isinstance(call, CodedLocalRoundCall)
        self.record_delivery(call.model, call.receipt)
        return ModelDelivery(call.model.digest)

    def prepare_update(self, update: LocalRoundUpdate, event: OpCompleted, now: float) -> LocalRoundUpdate:
        sent = self.on_encoded(update.local_round, event, now)
        return replace(update, digest=sent.base_digest, update_id=sent.update_id)

    def remembers_update(self, update: LocalRoundUpdate) -> bool:
        return any(sent.update_id == update.update_id for sent in self.residual.sent_updates)


_PLAIN_SERVER: Final = PlainBufferServerChannel()
_PLAIN_TRAINER: Final = PlainBufferTrainerChannel()


class ServerWithChannel(Machine, kw_only=True):
    """The base class of the server's state machine, which stores the state of its channel."""

    compressed: CompressedBufferServerChannel | None = field(default=None, name="coding")

    @property
    def channel(self) -> PlainBufferServerChannel:
        return self.compressed or _PLAIN_SERVER

    def state_for_replica(self) -> Self | None:
        """Return the state without the channel's models, or None if the channel could not rebuild them."""
        return None if self.compressed is None else replace(self, compressed=self.compressed.state_for_replica())


class TrainerWithChannel(Machine, kw_only=True):
    """The base class of a trainer's state machine, which stores the state of its channel."""

    compressed: CompressedBufferTrainerChannel | None = field(default=None, name="coding")

    @property
    def channel(self) -> PlainBufferTrainerChannel:
        return self.compressed or _PLAIN_TRAINER
