"""A trainer's end of a star's channel: plain, compressed or secure (ADR 82). Pure.

The trainer decides which call it works on. Its channel gets that call's model, turns the result into what travels, and takes its own messages.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.runtime.machine import (
    Blob,
    Cancel,
    Command,
    Delivered,
    Event,
    Failed,
    Joined,
    Machine,
    Numbers,
    Peer,
    Ran,
    Ref,
    Rewound,
    Run,
    Send,
    Started,
)
from fog_learning.compression.change_log import first
from fog_learning.compression.channel import CompressedClientChannel, PlainClientChannel
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.compression.messages import CHANGES
from fog_learning.protocols.rounds.train_metrics import measure_loss
from fog_learning.protocols.secure.channel import SecureClientChannel
from fog_learning.protocols.secure.messages import Metrics, OwnUpdate
from fog_learning.protocols.star.messages import AnyCall, Behind, CatchUp, CodedCall, RoundCall, Update


class Called(Struct, frozen=True):
    """A call and its sender, which gets the answer."""

    sender: str
    round: AnyCall


class Blocked(NamedTuple):
    """The model of a call cannot be made yet. question: for the server, unless one is on its way."""

    question: list[Command]


class Resume(Struct, frozen=True):
    """The model of the running call may be nearer now, so `model_of` is due again."""


class Obsolete(Struct, frozen=True):
    """The server has left the model of the running call."""


TrainerEvent: TypeAlias = Event | Called | Resume | Obsolete | SentUpdate
Received: TypeAlias = tuple[list[Command], list[TrainerEvent]]
"""The channel's own commands, and the events that it passes on to the trainer. A SentUpdate is the result of `encode`."""


class PlainTrainerEnd(PlainClientChannel):
    """Calls carry whole models, and updates leave as they are. Its docstrings and those of its base describe the interface of all three forms."""

    __slots__ = ()

    blocked = False
    """`model_of` has last returned Blocked."""
    keeps_model = False
    """The channel needs the model of a call after the training, which therefore must not consume it."""

    def receive(self, event: Event, doing: Called | None, layers: str, now: float) -> Received:
        """Take any event before the trainer does. doing: the running call."""
        if isinstance(event, Delivered) and isinstance(event.message, RoundCall):
            return [], [Called(event.sender, event.message)]
        return [], [event]

    def model_of(self, call: Called) -> Ref | Run | Blocked | SentUpdate:
        """Return the weights of a call, or the next op towards them, or the update that was made of them already."""
        assert isinstance(call.round, RoundCall)
        return call.round.weights

    def outgoing(self, update: Update) -> Update:
        """Return what the server gets of an evaluation, or of an update for which `encode` had no op."""
        return update

    def held_for(self, call: AnyCall) -> Update | None:
        """Return the result of `outgoing` for this call, as long as the channel holds the update back."""
        return None

    def measures(self, numbers: Numbers) -> list[Command]:
        """Return the gauges of a training, which the node's heartbeats carry."""
        return measure_loss(numbers)

    def cancel(self, number: int) -> list[Command]:
        """Cancel the channel's ops for a round that has failed."""
        return []

    def discard(self, number: int) -> None:
        """Keep the updates that did not count, and those from this round on, out of all later updates."""

    def remembered(self) -> list[int]:
        """Return the rounds whose updates `model_of` can return."""
        return []


class CompressedTrainerEnd(CompressedClientChannel, PlainTrainerEnd):
    """Makes each call's model from the server's changes. It says Behind if it lacks some, or the receipt of its last update."""

    keeps_model = True

    def receive(self, event: Event, doing: Called | None, layers: str, now: float) -> Received:
        resume: list[TrainerEvent] = [Resume()] if self.blocked else []
        match event:
            case Started():
                return [first(("first",), layers)], [event]
            case Ran(("first",)):
                self.fetched(event)
                return [], resume
            case Failed(("first",)):  # the trainer asks for a whole model instead
                self.started = True
                return [], resume
            case Ran(("followed", _)):
                self.fetched(event)
                return [], [Resume()]
            case Failed(("followed", _)) if doing is not None:
                return [], [Resume() if self.failed(doing.round.model) else event]
            case Rewound() | Joined(Peer(role="server")):  # a question or its answer may be lost
                self.asked = 0
                return [], [event, *resume]
            case Delivered(sender, CodedCall() as call):
                self._hear_call(call, now)
                return [], [Called(sender, call)]
            case Delivered(_, CatchUp() as answer):
                self.hear(answer.model, answer.receipt)
                self.asked = 0
                return [], [self._caught_up(answer, doing)] if self.blocked else []
            case Ran(("encoded", number)):
                return [], [self.encoded(int(number), event, now)]
        return [], [event]

    def _hear_call(self, call: CodedCall, now: float) -> None:
        self.hear(call.model, call.receipt or call.receipts, now)
        self.calls += 1
        answer_helps = self.asked < call.number <= self.asked + CHANGES
        if call.again or not answer_helps:
            self.asked = 0

    def _caught_up(self, answer: CatchUp, doing: Called | None) -> Resume | Obsolete:
        assert doing is not None
        assert isinstance(doing.round, CodedCall)
        digest = doing.round.model.digest
        if answer.calls != self.calls or answer.model.digest == digest or self.follower.reaches(digest):
            return Resume()
        self.blocked = False
        return Obsolete()

    def model_of(self, call: Called) -> Ref | Run | Blocked | SentUpdate:
        assert isinstance(call.round, CodedCall)
        number, model = call.round.number, call.round.model
        self.blocked = False
        if sent := self.repeat(number, model):
            return sent
        ready = self.started and (self.residual.informed or not call.round.train)
        if ready and (way := self.fetch(model, ("followed", number))) is not None:
            return way
        self.blocked = True
        if self.asked or not self.started:
            return Blocked([])
        self.asked = number
        holds = model.digest if self.follower.reaches(model.digest) else self.follower.digest
        return Blocked([Send(call.sender, Behind(holds, self.calls, model.digest), latest=True)])

    def cancel(self, number: int) -> list[Command]:
        return [Cancel(("encoded", number))]

    def discard(self, number: int) -> None:
        self.residual.discard(number)

    def remembered(self) -> list[int]:
        return [sent.round for sent in self.residual.sent]


class SecureTrainerEnd:
    """Holds each update back for a masked sum (ADR 66). All that it does not define, such as getting the models, is left to a channel of another form."""

    keeps_model = True

    def __init__(self, inner: PlainTrainerEnd, sums: SecureClientChannel, state: TrainerWithChannel) -> None:
        self.inner, self.sums, self.state = inner, sums, state

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def receive(self, event: Event, doing: Called | None, layers: str, now: float) -> Received:
        commands = self.sums.handle(event)
        return self.inner.receive(event, doing, layers, now) if commands is None else (commands, [])

    def model_of(self, call: Called) -> Ref | Run | Blocked | SentUpdate:
        model = self.inner.model_of(call)
        if isinstance(model, Ref):
            self.sums.release()
            self.state.base = model
        return model

    def encode(self, *_: object) -> None:
        """Only models may be compressed."""

    def outgoing(self, update: Update) -> Update:
        base, self.state.base = self.state.base, None
        assert base
        model = base.digest if isinstance(base, Blob) and self.inner is _PLAIN else update.branch  # a reference model's digest is its branch
        self.sums.hold(OwnUpdate(update.round, model, update.examples, Metrics(update.numbers, update.rating)), update.weights, base)
        self.state.ready = update.as_ready()
        return self.state.ready

    def held_for(self, call: AnyCall) -> Update | None:
        ready = self.state.ready
        return ready if self.sums.update and ready and (ready.round, ready.branch) == (call.number, call.branch) else None

    def measures(self, numbers: Numbers) -> list[Command]:
        """The node's own loss is as private as its update."""
        return []


_PLAIN: Final = PlainTrainerEnd()


class TrainerWithChannel(Machine, kw_only=True):
    """The base of a star's trainer, which stores the state of its channel."""

    compressed: CompressedTrainerEnd | None = field(default=None, name="coding")
    secure: SecureClientChannel | UnsetType = UNSET
    base: Ref | UnsetType | None = UNSET
    """With `secure`: the weights from which the running round began."""
    ready: Update | UnsetType | None = UNSET
    """With `secure`: stands for the update that is held back."""

    @property
    def channel(self) -> PlainTrainerEnd | SecureTrainerEnd:
        channel = self.compressed or _PLAIN
        return SecureTrainerEnd(channel, self.secure, self) if self.secure else channel
