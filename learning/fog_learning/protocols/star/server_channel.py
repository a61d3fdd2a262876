"""The server's end of a channel, the layer of federated averaging that sends models and receives updates.

The server decides which trainers are called (asked for an update) and which updates count. The channel builds those
calls, and sees every event first so that it can handle its own messages.

Like the server, a channel does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Broadcast,
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    Machine,
    Metrics,
    Peer,
    Ref,
    Restored,
    Send,
    Started,
    TimerFired,
    Waiting,
)
from fog_learning.compression.change_log import HeldModel
from fog_learning.compression.channel import SERVER_OP_DESCRIPTIONS, CompressedServerChannel, PlainServerChannel
from fog_learning.core.evaluation.evaluation_sums import PER_SLOT_PREFIX, federated_metrics
from fog_learning.core.evaluation.job_metrics import JobMetrics
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.protocols.rounds.reports import BAD_UPDATE, join_notes
from fog_learning.protocols.rounds.timers import timer_commands
from fog_learning.protocols.secure.channel import (
    CLIPPED_COUNT_METRIC,
    AggregationFailed,
    AttemptAbandoned,
    SecureServerChannel,
    SumUnmasked,
)
from fog_learning.protocols.secure.messages import SummedMetrics
from fog_learning.protocols.star.messages import (
    Branch,
    CatchUp,
    CatchUpRequest,
    CodedCall,
    CodedUpdate,
    RoundCall,
    Update,
    branch_from_digest,
)

CHANNEL_OPS: Final = SERVER_OP_DESCRIPTIONS
"""Descriptions of the ops whose results the server passes to its channel's `on_op_completed`."""


class CallAgain(NamedTuple):
    """Tells the server to repeat a trainer's call, because the trainer cannot work on the one that it has."""

    task: str


ServerEvent: TypeAlias = Event | CallAgain | SumUnmasked | AttemptAbandoned | AggregationFailed
ReceiveResult: TypeAlias = tuple[list[Command], list[ServerEvent]]
"""The channel's own commands, and the events that it passes on to the server."""


class PlainStarServerChannel(PlainServerChannel):
    """The channel that sends full models and receives updates unchanged.

    Its docstrings and those of its base class describe the interface of all three kinds of channel.
    """

    __slots__ = ()

    defers_updates = False
    """Whether an Update only says that its trainer is ready.

    The weights then stay on the trainer until `collect`, and are lost if it restarts.
    """
    min_updates = 0
    """The number of updates below which a round cannot close."""
    repeats_updates = False
    """Whether a trainer answers a repeated call with the same update, so that the server need not store early ones."""

    @property
    def takes_late_updates(self) -> bool:
        """Whether an update can count after its round."""
        return True

    def call(self, task: str, slot: int, call: RoundCall) -> Send:
        """Return the command that calls one trainer."""
        return Send(task, call, latest=True)

    def call_all(self, live: Mapping[str, int], call: RoundCall) -> list[Command]:
        """Return the commands that call all trainers in `live`, which maps tasks to slots.

        This is a single broadcast if they all need the same message.
        """
        return [Broadcast("trainer", call, latest=True)]

    def repeat_call(self, task: str, slot: int, call: RoundCall) -> list[Command]:
        """Return a second call for a trainer whose first one may have named a model that the server does not have."""
        return []

    def receive(self, event: Event, live: Mapping[str, int], template: Ref | None, now: float) -> ReceiveResult:
        """Handle an event before the server sees it.

        `template` is the round's weights, or None if the round only evaluates.
        """
        if isinstance(event, Delivered) and isinstance(event.message, CodedUpdate):
            return [BAD_UPDATE], []
        return [], [event]

    def is_current(self, update: Update, branch: Branch, is_open: bool) -> bool:
        """Whether an update for the newest round was trained from that round's weights.

        `branch` is a hash of their history, which tells them from other weights that the round had before a crash.
        """
        return update.branch == branch

    def base_model_of(self, update: Update) -> HeldModel | None:
        """Return the reference model that a compressed update is relative to, or None if there is none."""
        return None

    def collect(self, round_number: int, ready_trainers: Iterable[tuple[str, int, int]], now: float) -> list[Command]:
        """Ask the trainers, given as (task, slot, examples), for the updates that they hold back.

        If this returns commands, the server later gets SumUnmasked, AttemptAbandoned or AggregationFailed.
        """
        return []

    def federated_evaluation(
        self, metrics_by_slot: Mapping[int, Metrics], job_metrics: JobMetrics | UnsetType
    ) -> Metrics:
        """Combine the evaluations that came with the closing round's updates."""
        return federated_metrics(metrics_by_slot, job_metrics)

    def waiting(self) -> Waiting | None:
        """Return what `collect` waits for."""
        return None


class CompressedStarServerChannel(CompressedServerChannel, PlainStarServerChannel):
    """The channel that sends compressed changes to a *reference model*, of which the trainers keep a copy.

    Its calls and updates are "coded", which means compressed, and `up_scheme` says how updates are. Calls also carry
    receipts, which say which updates have counted. A trainer that has fallen behind sends a CatchUpRequest, and gets a
    CatchUp. The base class's methods call the trainers clients.
    """

    repeats_updates = True

    event_sender: str = field(default="", name="heard_from")
    """The trainer whose arrival or message is being handled. The server cannot know which model it holds."""

    @property
    def takes_late_updates(self) -> bool:
        """Time-correlated sparsification ("tcs") and signSGD ("sign") do not allow late updates."""
        return self.up_scheme.codec not in ("tcs", "sign")

    # With `compression.up: auto`, `chooser` assigns each trainer a codec for its link as soon as there is a reference
    # model. The trainers that are live by then are assigned together, and later ones as they join.

    def on_first_model(self, refs: Mapping[str, Ref], metrics: Metrics) -> Ref:
        weights = super().on_first_model(refs, metrics)
        self.assign_new_clients()
        return weights

    def rebuild(self, weights: Ref | None, layers: str = "") -> tuple[Ref | None, list[Command]]:
        """Recompute the reference models after a restore from a replicated checkpoint, which lacks them."""
        rebuilt = super().rebuild(weights, layers)
        self.assign_new_clients()
        return rebuilt

    def add_peer(self, peer: Peer) -> None:
        super().add_peer(peer)
        if peer.task == self.event_sender:
            self.assign_new_clients()

    def call(self, task: str, slot: int, call: RoundCall) -> Send:
        """Return the call for one trainer. If its model is unknown, it gets the last change and may ask for more."""
        is_model_unknown = task == self.event_sender
        assumed_digest = self.reference_for(slot).previous_digest if is_model_unknown else None
        model = self.delivery_for(slot, assumed_digest)
        self.held_digests[slot] = model.digest
        self.record_call_size([slot], None if is_model_unknown else model)
        coded_call = CodedCall.from_call(call, model, self.up_scheme_for(slot))
        coded_call = replace(coded_call, receipt=self.receipts.receipt_for(slot), rejoined=is_model_unknown)
        return Send(task, coded_call, latest=True)

    def call_all(self, live: Mapping[str, int], call: RoundCall) -> list[Command]:
        model = self.broadcast_delivery(live.values())
        if model is None:
            return [self.call(task, slot, call) for task, slot in live.items()]
        any_slot = next(iter(live.values()), -1)
        up_scheme = self.up_scheme_for(any_slot)
        coded_call = replace(CodedCall.from_call(call, model, up_scheme), receipts=self.receipts.newest)
        return [Broadcast("trainer", coded_call, latest=True)]

    def repeat_call(self, task: str, slot: int, call: RoundCall) -> list[Command]:
        """Repeat the call only with `compression.up: auto`.

        There are several reference models then, and a replicated checkpoint keeps only one. After a restore, the first
        call may thus have named a model that is lost.
        """
        return [self.call(task, slot, call)] if self.chooser else []

    def receive(self, event: Event, live: Mapping[str, int], template: Ref | None, now: float) -> ReceiveResult:
        match event:
            case Joined(Peer(task=task)) | Delivered(task):
                self.event_sender = task
            case _:
                self.event_sender = ""
        if isinstance(event, Delivered) and isinstance(event.message, CatchUpRequest) and event.sender in live:
            return self._answer_catch_up(event.sender, live[event.sender], event.message)
        return [], [event]

    def _answer_catch_up(self, task: str, slot: int, request: CatchUpRequest) -> ReceiveResult:
        if not self.references:
            return [], [CallAgain(task)]
        model = self.delivery_for(slot, request.held_digest)
        self.held_digests[slot] = model.digest
        self.record_call_size([slot], None)
        answer = Send(task, CatchUp(request.calls_received, model, self.receipts.receipt_for(slot)), latest=True)
        return [answer], [] if model.digest == request.wanted_digest else [CallAgain(task)]

    def is_current(self, update: Update, branch: Branch, is_open: bool) -> bool:
        """Whether the update's reference model is current.

        The references change while the round closes. Any update is late by then, so it is not checked.
        """
        return not is_open or self.base_model_of(update) is not None

    def base_model_of(self, update: Update) -> HeldModel | None:
        for reference in self.references.values():
            if branch_from_digest(reference.current.digest) == update.branch:
                return reference.current
        return None


class SecureStarServerChannel(Struct):
    """The channel that collects updates by secure aggregation, as a masked sum (ADR 66).

    It delegates everything else, such as sending models, to the plain or compressed channel that it wraps.
    """

    defers_updates = True
    min_updates = MIN_GROUP_SIZE
    takes_late_updates = False

    inner: PlainStarServerChannel
    secure_sum: SecureServerChannel
    state: ServerWithChannel

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def receive(self, event: Event, live: Mapping[str, int], template: Ref | None, now: float) -> ReceiveResult:
        commands, events = self.inner.receive(event, live, template, now)
        match event:
            case Started(roster) | Restored(_, roster):
                server_instances = ((peer.since, peer.incarnation) for peer in roster if peer.role == "server")
                self.state.instance = next(server_instances, self.state.instance)
            # Strip the update to a ready notice, so that no single trainer's values can enter the round.
            case Delivered(sender, Update() as update) if events:
                return [], [Delivered(sender, update.as_ready_notice())]
            case Joined(peer) if self.secure_sum.busy:
                return self.secure_sum.on_joined(peer.task), events
            case Left(peer, False) if self.secure_sum.busy:  # False: no new instance of the trainer is live yet
                return self._with_outcome(self.secure_sum.on_left(peer.task, now), events)
            case TimerFired() if self.secure_sum.busy:
                return self._with_outcome(self.secure_sum.on_timer(now), events)
            case _ if self.secure_sum.can_handle(event):
                return self._with_outcome(self.secure_sum.handle(event, template, now), [])
        return commands, events

    def _with_outcome(self, commands: list[Command], events: list[ServerEvent]) -> ReceiveResult:
        outcome = self.secure_sum.take_outcome()
        if outcome is None:
            return [*commands, *timer_commands(self.secure_sum.wake_time())], events
        if isinstance(outcome, SumUnmasked):
            self.state.summed_metrics = outcome.metrics
        return commands, [*events, outcome]

    def collect(self, round_number: int, ready_trainers: Iterable[tuple[str, int, int]], now: float) -> list[Command]:
        members = {task: (slot, examples) for task, slot, examples in ready_trainers}
        instance = self.state.instance or (0, 0)
        last_closed_round = round_number - 1
        requests = self.secure_sum.begin_attempt(round_number, instance, last_closed_round, members, now)
        return [*requests, *timer_commands(self.secure_sum.wake_time())]

    def federated_evaluation(
        self, metrics_by_slot: Mapping[int, Metrics], job_metrics: JobMetrics | UnsetType
    ) -> Metrics:
        """Return the pooled evaluation. It has no metrics by slot, because the server only learns their sum."""
        assert self.state.summed_metrics
        metrics = federated_metrics({0: self.state.summed_metrics.evaluation}, job_metrics)
        return {name: value for name, value in metrics.items() if not name.startswith(PER_SLOT_PREFIX)}

    def waiting(self) -> Waiting | None:
        return self.secure_sum.waiting()

    @property
    def round_metrics(self) -> Metrics:
        """The inner channel's metrics, and how many values of the updates were clipped to fit the secure sum."""
        training = self.state.summed_metrics.training if self.state.summed_metrics else {}
        clipping = {CLIPPED_COUNT_METRIC: training[CLIPPED_COUNT_METRIC]} if CLIPPED_COUNT_METRIC in training else {}
        return self.inner.round_metrics | clipping

    def status_note(self, live: Iterable[int] = ()) -> str:
        return join_notes(self.inner.status_note(live), self.secure_sum.status_note())


Channel: TypeAlias = PlainStarServerChannel | SecureStarServerChannel
_PLAIN_CHANNEL: Final = PlainStarServerChannel()


class ServerWithChannel(Machine, kw_only=True):
    """The base of a server to which trainers connect directly (a star). It stores the state of its channel."""

    compressed: CompressedStarServerChannel | None = field(default=None, name="coding")
    secure: SecureServerChannel | UnsetType = UNSET
    instance: tuple[int, int] | UnsetType = UNSET
    """With secure aggregation, two numbers that rise when the server is moved (`since`) or restarts (`incarnation`)."""
    summed_metrics: SummedMetrics | UnsetType = field(default=UNSET, name="metrics")
    """The metrics of the last sum, with secure aggregation."""

    @property
    def channel(self) -> Channel:
        channel = self.compressed or _PLAIN_CHANNEL
        return SecureStarServerChannel(channel, self.secure, self) if self.secure else channel

    def state_for_replica(self) -> Self | None:
        """Return the state to copy to another node, without the channel's models. None means the full state."""
        return None if self.compressed is None else replace(self, compressed=self.compressed.state_for_replica())
