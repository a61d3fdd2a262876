"""Both ends of the channel of asynchronous rounds, plain or compressed (ADR 82). The plain forms' docstrings describe the interfaces. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import Command, Machine, Ran, Ref, Run, Tag
from fog_learning.compression.channel import CompressedClientChannel, CompressedServerChannel, Model, PlainClientChannel, PlainServerChannel
from fog_learning.compression.messages import Delivery
from fog_learning.protocols.buffered.messages import Bases, CodedTurnCall, TurnCall, TurnUpdate


class PlainServerEnd(PlainServerChannel):
    """Calls carry whole models, and updates are their plain changes."""

    __slots__ = ()

    @property
    def scheme(self) -> str | None:
        """The name of the updates' codec, for the op `advance`."""
        return None

    def call(self, slot: int, turn: int, bases: Bases, weights: Ref) -> TurnCall | CodedTurnCall:
        """Return the call for a trainer's turn. weights: those of the last base."""
        return TurnCall(turn, bases, weights)

    def evaluation_model(self, weights: Ref, holds: int) -> Delivery:
        """Return the way to these weights, for trainers that have evaluated the model with the digest `holds`."""
        return Delivery(0, whole=weights)

    def behind(self, slot: int) -> bool:
        """Take a TurnBehind, and return whether to call that trainer again."""
        return False

    def answered(self, slot: int, update: TurnUpdate) -> None:
        """Note the update of a trainer's turn, whether it will count or not."""

    def check(self, update: TurnUpdate, like: Ref, tag: Tag) -> Run:
        """Return the op that fails unless the update fits the server's weights."""
        return Run("vet", {"add": update.change, "like": like}, tag)

    def count(self, slot: int, update: TurnUpdate) -> None:
        """Note that the update counts, for the receipt in the trainer's next call."""

    def in_order(self, commands: list[Command]) -> list[Command]:
        """Return the commands of one step in the order that the channel's replicas need (`rebuilds`)."""
        return commands


class CompressedServerEnd(CompressedServerChannel, PlainServerEnd):
    """Each call carries the changes since the model of the trainer's last update, and a receipt."""

    @property
    def scheme(self) -> str:
        return str(self.up)

    def call(self, slot: int, turn: int, bases: Bases, weights: Ref) -> CodedTurnCall:
        return CodedTurnCall(turn, bases, self.deliver(slot), replace(self.receipts.of(slot), open_from=turn))

    def evaluation_model(self, weights: Ref, holds: int) -> Delivery:
        return self.main.since(holds)

    def behind(self, slot: int) -> bool:
        """The trainer gets the whole model, once for each update."""
        held = self.holds.get(slot, self.common)
        self.holds[slot] = 0
        return held != 0

    def answered(self, slot: int, update: TurnUpdate) -> None:
        self.hear(slot, update.stamp)
        self.holds[slot] = update.digest

    def check(self, update: TurnUpdate, like: Ref, tag: Tag) -> Run:
        return Run("expand_update", {"add": update.change, "like": like}, tag, {"allowed": self.scheme})

    def count(self, slot: int, update: TurnUpdate) -> None:
        self.receipts.count(slot, update.turn, update.stamp.mark if update.stamp else 0)

    def in_order(self, commands: list[Command]) -> list[Command]:
        """The step that closes a round may also begin its evaluation and the next round's op, and neither may stand behind the Save."""
        ops = [command for command in commands if isinstance(command, Run)]
        others = [command for command in commands if not isinstance(command, Run)]
        return [*ops, *others]


class PlainTrainerEnd(PlainClientChannel):
    """Trains on the model of the call, and sends the change as it is."""

    __slots__ = ()

    has_state = False
    """The trainer must write a checkpoint before each update leaves."""

    def receive(self, call: TurnCall | CodedTurnCall) -> Delivery | UnsetType:
        """Take a call, and return the name by which `fetch` and `encode` know its model, if that is not the weights."""
        return UNSET

    def fetched(self, event: Ran) -> None:
        """Take the end of an op of `fetch`."""

    def failed(self, model: Model) -> bool:
        """Note that such an op has failed, and return whether a whole model would help."""
        return False

    def outgoing(self, update: TurnUpdate, made: Ran, now: float) -> TurnUpdate:
        """Take the end of the op that has made an update, and return the update with what the channel adds."""
        return update

    def remembers(self, update: TurnUpdate) -> bool:
        """Whether a repeated call must get this very update. A second one would take its values from the residual twice."""
        return False


class CompressedTrainerEnd(CompressedClientChannel, PlainTrainerEnd):
    """Makes each call's model from the server's changes, and stamps its updates."""

    has_state = True

    def receive(self, call: TurnCall | CodedTurnCall) -> Delivery | UnsetType:
        assert isinstance(call, CodedTurnCall)
        self.hear(call.model, call.receipt)
        return Delivery(call.model.digest)

    def outgoing(self, update: TurnUpdate, made: Ran, now: float) -> TurnUpdate:
        sent = self.encoded(update.turn, made, now)
        return replace(update, digest=sent.base, stamp=sent.stamp)

    def remembers(self, update: TurnUpdate) -> bool:
        return any(sent.stamp == update.stamp for sent in self.residual.sent)


_PLAIN_SERVER: Final = PlainServerEnd()
_PLAIN_TRAINER: Final = PlainTrainerEnd()


class ServerWithChannel(Machine, kw_only=True):
    """The base of the server, which stores the state of its channel."""

    compressed: CompressedServerEnd | None = field(default=None, name="coding")

    @property
    def channel(self) -> PlainServerEnd:
        return self.compressed or _PLAIN_SERVER

    def copied(self) -> Self | None:
        """Return the state without the channel's models; None unless the channel rebuilds them."""
        return None if self.compressed is None else replace(self, compressed=self.compressed.copied())


class TrainerWithChannel(Machine, kw_only=True):
    """The base of a trainer, which stores the state of its channel."""

    compressed: CompressedTrainerEnd | None = field(default=None, name="coding")

    @property
    def channel(self) -> PlainTrainerEnd:
        return self.compressed or _PLAIN_TRAINER
