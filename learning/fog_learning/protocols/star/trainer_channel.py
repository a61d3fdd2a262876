"""A trainer's end of a channel, the layer of federated averaging that receives models and sends updates (ADR 82).

The trainer decides which call it works on. The channel obtains that call's model, prepares the result for sending, and
handles its own messages.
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
    Joined,
    Machine,
    Metrics,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    Restored,
    RunOp,
    Send,
    Started,
)
from fog_learning.compression.change_log import first_reference_op
from fog_learning.compression.channel import CompressedClientChannel, PlainClientChannel
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.compression.messages import MAX_KEPT_CHANGES
from fog_learning.protocols.rounds.train_metrics import report_loss
from fog_learning.protocols.secure.channel import SecureClientChannel
from fog_learning.protocols.secure.messages import LocalUpdate, SummedMetrics
from fog_learning.protocols.star.messages import AnyCall, CatchUp, CatchUpRequest, CodedCall, RoundCall, Update


class ReceivedCall(Struct, frozen=True):
    """A call and its sender, which gets the answer."""

    sender: str
    message: AnyCall = field(name="round")


class ModelUnavailable(NamedTuple):
    """Says that a call's model cannot be reconstructed yet.

    `request` asks the server for it, and is empty if the trainer only has to wait.
    """

    request: list[Command]


class RetryFetch(Struct, frozen=True):
    """Tells the trainer to try `resolve_model` again, because more of the current call's model may be available."""


class CallObsolete(Struct, frozen=True):
    """Tells the trainer to drop the current call, because the server has moved on from its model."""


TrainerEvent: TypeAlias = Event | ReceivedCall | RetryFetch | CallObsolete | SentUpdate
ReceiveResult: TypeAlias = tuple[list[Command], list[TrainerEvent]]
"""The channel's commands, and the events that it passes on to the trainer. A SentUpdate is the result of `encode`."""


class PlainTrainerChannel(PlainClientChannel):
    """The channel that receives full models and sends updates unchanged.

    Its docstrings and those of its base class describe the interface of all three kinds of channel.
    """

    __slots__ = ()

    blocked = False
    """Whether `resolve_model` last returned ModelUnavailable."""
    keeps_model = False
    """Whether the channel needs a call's model after the training, so that the training must not overwrite it."""

    def receive(self, event: Event, current_call: ReceivedCall | None, layers: str, now: float) -> ReceiveResult:
        """Handle an event before the trainer sees it. `layers` names the averaged layers, or is empty for all."""
        if isinstance(event, Delivered) and isinstance(event.message, RoundCall):
            return [], [ReceivedCall(event.sender, event.message)]
        return [], [event]

    def resolve_model(self, call: ReceivedCall) -> Ref | RunOp | ModelUnavailable | SentUpdate:
        """Return a call's weights, the next op that reconstructs them, or the update already trained from them."""
        assert isinstance(call.message, RoundCall)
        return call.message.weights

    def prepare_update(self, update: Update) -> Update:
        """Return what to send to the server for an evaluation, or for an update that `encode` did not compress."""
        return update

    def held_update_for(self, call: AnyCall) -> Update | None:
        """Return the result of `prepare_update` for this call, as long as the channel holds the update back."""
        return None

    def metric_commands(self, metrics: Metrics) -> list[Command]:
        """Return the commands that report a training's metrics, which the node's heartbeats carry."""
        return report_loss(metrics)

    def cancel_round(self, round_number: int) -> list[Command]:
        """Cancel the channel's ops for a round that has failed."""
        return []

    def discard_updates(self, round_number: int) -> None:
        """Keep the updates that did not count, and those from this round on, out of all later updates."""

    def remembered_rounds(self) -> list[int]:
        """Return the rounds whose updates `resolve_model` can return."""
        return []


class CompressedTrainerChannel(CompressedClientChannel, PlainTrainerChannel):
    """The channel that reconstructs each call's model from the server's compressed changes.

    It sends a CatchUpRequest if it lacks a change, or the receipt that says whether its last update counted. The
    `follower` holds the reconstructed model, and the `residual` holds what compression has left out of earlier updates.

    The op tagged "first" creates the initial model from the job's seed, "followed" applies the server's changes, and
    "encoded" compresses an update. To "fetch" a model is to reconstruct it with the first two.
    """

    keeps_model = True

    def receive(self, event: Event, current_call: ReceivedCall | None, layers: str, now: float) -> ReceiveResult:
        retry_events: list[TrainerEvent] = [RetryFetch()] if self.blocked else []
        match event:
            case Started():
                return [first_reference_op(("first",), layers)], [event]
            case OpCompleted(("first",)):
                self.on_fetched(event)
                return [], retry_events
            case OpFailed(("first",)):  # the trainer asks for the full model instead
                self.first_model_done = True
                return [], retry_events
            case OpCompleted(("followed", _)):
                self.on_fetched(event)
                return [], [RetryFetch()]
            case OpFailed(("followed", _)) if current_call is not None:
                return [], [RetryFetch() if self.on_fetch_failed(current_call.message.model) else event]
            # A CatchUpRequest or its answer may have been lost.
            case Restored() | Joined(Peer(role="server")):
                self.pending_request_round = 0
                return [], [event, *retry_events]
            case Delivered(sender, CodedCall() as call):
                self._record_call(call, now)
                return [], [ReceivedCall(sender, call)]
            case Delivered(_, CatchUp() as answer):
                self.record_delivery(answer.model, answer.receipt)
                self.pending_request_round = 0
                if not self.blocked:
                    return [], []
                return [], [self._event_after_catch_up(answer, current_call)]
            case OpCompleted(("encoded", round_number)):
                return [], [self.on_encoded(int(round_number), event, now)]
        return [], [event]

    def _record_call(self, call: CodedCall, now: float) -> None:
        # A call to one trainer has its `receipt`, and a broadcast call has the `receipts` of all trainers.
        self.record_delivery(call.model, call.receipt or call.receipts, now)
        self.calls_received += 1
        # Allow a new CatchUpRequest if the awaited answer cannot lead to this call's model, as only MAX_KEPT_CHANGES
        # changes are kept, or if it may have been lost while the trainer was away (`rejoined`).
        pending_answer_suffices = (
            self.pending_request_round < call.round_number <= self.pending_request_round + MAX_KEPT_CHANGES
        )
        if call.rejoined or not pending_answer_suffices:
            self.pending_request_round = 0

    def _event_after_catch_up(self, answer: CatchUp, current_call: ReceivedCall | None) -> RetryFetch | CallObsolete:
        """Decide whether the current call is obsolete.

        It is if no call has come since the request, yet the server answers with another model than the call's, and the
        call's model cannot be reconstructed.
        """
        assert current_call is not None
        assert isinstance(current_call.message, CodedCall)
        digest = current_call.message.model.digest
        if (
            answer.calls_received != self.calls_received
            or answer.model.digest == digest
            or self.follower.can_reach(digest)
        ):
            return RetryFetch()
        self.blocked = False
        return CallObsolete()

    def resolve_model(self, call: ReceivedCall) -> Ref | RunOp | ModelUnavailable | SentUpdate:
        assert isinstance(call.message, CodedCall)
        round_number = call.message.round_number
        model = call.message.model
        self.blocked = False
        if sent_update := self.find_for_resend(round_number, model):
            return sent_update
        ready = self.first_model_done and (self.residual.has_fresh_receipt or not call.message.train)
        weights_or_op = self.fetch(model, ("followed", round_number)) if ready else None
        if weights_or_op is not None:
            return weights_or_op
        self.blocked = True
        if self.pending_request_round or not self.first_model_done:
            return ModelUnavailable([])
        self.pending_request_round = round_number
        held_digest = model.digest if self.follower.can_reach(model.digest) else self.follower.digest
        return ModelUnavailable(
            [Send(call.sender, CatchUpRequest(held_digest, self.calls_received, model.digest), latest=True)]
        )

    def cancel_round(self, round_number: int) -> list[Command]:
        return [Cancel(("encoded", round_number))]

    def discard_updates(self, round_number: int) -> None:
        self.residual.discard(round_number)

    def remembered_rounds(self) -> list[int]:
        return [sent.round for sent in self.residual.sent_updates]


class SecureTrainerChannel(Struct):
    """The channel that holds each update back for secure aggregation (ADR 66).

    It delegates everything else, such as obtaining models, to the plain or compressed channel that it wraps.
    """

    keeps_model = True

    inner: PlainTrainerChannel
    secure_sum: SecureClientChannel
    state: TrainerWithChannel

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def receive(self, event: Event, current_call: ReceivedCall | None, layers: str, now: float) -> ReceiveResult:
        commands = self.secure_sum.handle(event)
        return self.inner.receive(event, current_call, layers, now) if commands is None else (commands, [])

    def resolve_model(self, call: ReceivedCall) -> Ref | RunOp | ModelUnavailable | SentUpdate:
        model = self.inner.resolve_model(call)
        if isinstance(model, Ref):
            self.secure_sum.release()  # drop any update that is still held back
            self.state.base_weights = model
        return model

    def encode(self, *_: object) -> None:
        """Return no op, because secure aggregation allows models to be compressed but not updates."""

    def prepare_update(self, update: Update) -> Update:
        base = self.state.base_weights
        self.state.base_weights = None
        assert base
        # The server checks that all trainers began from the same weights. With compression, `branch` is their digest.
        model_digest = base.digest if isinstance(base, Blob) and self.inner is _PLAIN_CHANNEL else update.branch
        metrics = SummedMetrics(update.metrics, update.evaluation)
        self.secure_sum.hold(LocalUpdate(update.round, model_digest, update.examples, metrics), update.weights, base)
        self.state.ready_notice = update.as_ready_notice()
        return self.state.ready_notice

    def held_update_for(self, call: AnyCall) -> Update | None:
        ready_notice = self.state.ready_notice
        if not self.secure_sum.update or not ready_notice:
            return None
        # A `branch` tells apart two models of the same round, which a rollback of the server can produce.
        answers_call = (ready_notice.round, ready_notice.branch) == (call.round_number, call.branch)
        return ready_notice if answers_call else None

    def metric_commands(self, metrics: Metrics) -> list[Command]:
        """Report nothing, because the node's loss is as private as its update."""
        return []


_PLAIN_CHANNEL: Final = PlainTrainerChannel()


class TrainerWithChannel(Machine, kw_only=True):
    """The base of a star's trainer, which stores the state of its channel."""

    compressed: CompressedTrainerChannel | None = field(default=None, name="coding")
    secure: SecureClientChannel | UnsetType = UNSET
    base_weights: Ref | UnsetType | None = field(default=UNSET, name="base")
    """The weights from which the current round began, with secure aggregation."""
    ready_notice: Update | UnsetType | None = field(default=UNSET, name="ready")
    """The message that is sent in place of the update that secure aggregation holds back."""

    @property
    def channel(self) -> PlainTrainerChannel | SecureTrainerChannel:
        channel = self.compressed or _PLAIN_CHANNEL
        return SecureTrainerChannel(channel, self.secure, self) if self.secure else channel
