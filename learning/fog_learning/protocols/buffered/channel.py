"""Both ends of the channel of asynchronous rounds, plain or compressed (ADR 82). The plain forms' docstrings describe the interfaces. Pure."""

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
    """Calls carry whole models, and updates are their plain changes."""

    __slots__ = ()

    @property
    def up_scheme_name(self) -> str | None:
        """The name of the updates' codec, for the op `advance`."""
        return None

    def call(
        self, slot: int, local_round: int, bases: ModelVersions, weights: Ref
    ) -> LocalRoundCall | CodedLocalRoundCall:
        """Return the call for a trainer's turn. weights: those of the last base."""
        return LocalRoundCall(local_round, bases, weights)

    def evaluation_model(self, weights: Ref, held_digest: int) -> ModelDelivery:
        """Return the way to these weights, for trainers that have evaluated the model with the digest `holds`."""
        return ModelDelivery(0, full_model=weights)

    def request_full_model(self, slot: int) -> bool:
        """Take a FullModelRequest, and return whether to call that trainer again."""
        return False

    def record_answer(self, slot: int, update: LocalRoundUpdate) -> None:
        """Note the update of a trainer's turn, whether it will count or not."""

    def check_update_op(self, update: LocalRoundUpdate, template: Ref, tag: Tag) -> RunOp:
        """Return the op that fails unless the update fits the server's weights."""
        return RunOp("vet", {"add": update.change, "like": template}, tag)

    def count_update(self, slot: int, update: LocalRoundUpdate) -> None:
        """Note that the update counts, for the receipt in the trainer's next call."""

    def order_commands(self, commands: list[Command]) -> list[Command]:
        """Return the commands of one step in the order that the channel's replicas need (`rebuilds`)."""
        return commands


class CompressedBufferServerChannel(CompressedServerChannel, PlainBufferServerChannel):
    """Each call carries the changes since the model of the trainer's last update, and a receipt."""

    @property
    def up_scheme_name(self) -> str:
        return str(self.up_scheme)

    def call(self, slot: int, local_round: int, bases: ModelVersions, weights: Ref) -> CodedLocalRoundCall:
        return CodedLocalRoundCall(
            local_round,
            bases,
            self.delivery_for(slot),
            replace(self.receipts.receipt_for(slot), oldest_open_round=local_round),
        )

    def evaluation_model(self, weights: Ref, held_digest: int) -> ModelDelivery:
        return self.main_reference.delivery_since(held_digest)

    def request_full_model(self, slot: int) -> bool:
        """The trainer gets the whole model, once for each update."""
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
        """The step that closes a round may also begin its evaluation and the next round's op, and neither may stand behind the Save."""
        ops = [command for command in commands if isinstance(command, RunOp)]
        others = [command for command in commands if not isinstance(command, RunOp)]
        return [*ops, *others]


class PlainBufferTrainerChannel(PlainClientChannel):
    """Trains on the model of the call, and sends the change as it is."""

    __slots__ = ()

    has_state = False
    """The trainer must write a checkpoint before each update leaves."""

    def receive(self, call: LocalRoundCall | CodedLocalRoundCall) -> ModelDelivery | UnsetType:
        """Take a call, and return the name by which `fetch` and `encode` know its model, if that is not the weights."""
        return UNSET

    def on_fetched(self, event: OpCompleted) -> None:
        """Take the end of an op of `fetch`."""

    def on_fetch_failed(self, model: CallModel) -> bool:
        """Note that such an op has failed, and return whether a whole model would help."""
        return False

    def prepare_update(self, update: LocalRoundUpdate, event: OpCompleted, now: float) -> LocalRoundUpdate:
        """Take the end of the op that has made an update, and return the update with what the channel adds."""
        return update

    def remembers_update(self, update: LocalRoundUpdate) -> bool:
        """Whether a repeated call must get this very update. A second one would take its values from the residual twice."""
        return False


class CompressedBufferTrainerChannel(CompressedClientChannel, PlainBufferTrainerChannel):
    """Makes each call's model from the server's changes, and stamps its updates."""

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
    """The base of the server, which stores the state of its channel."""

    compressed: CompressedBufferServerChannel | None = field(default=None, name="coding")

    @property
    def channel(self) -> PlainBufferServerChannel:
        return self.compressed or _PLAIN_SERVER

    def state_for_replica(self) -> Self | None:
        """Return the state without the channel's models; None unless the channel rebuilds them."""
        return None if self.compressed is None else replace(self, compressed=self.compressed.state_for_replica())


class TrainerWithChannel(Machine, kw_only=True):
    """The base of a trainer, which stores the state of its channel."""

    compressed: CompressedBufferTrainerChannel | None = field(default=None, name="coding")

    @property
    def channel(self) -> PlainBufferTrainerChannel:
        return self.compressed or _PLAIN_TRAINER
