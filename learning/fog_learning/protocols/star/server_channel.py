"""The server's end of a star's channel: plain, compressed or secure (ADR 82). Pure.

The server decides who is called and which updates count. Its channel builds the calls, and sees each event first to take its own messages.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Cast,
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    Machine,
    Measure,
    Numbers,
    Peer,
    Ref,
    Rewound,
    Send,
    Started,
    Waiting,
    WakeAt,
    Woke,
)
from fog_learning.compression.change_log import HeldModel
from fog_learning.compression.channel import SERVER_OPS, CompressedServerChannel, PlainServerChannel
from fog_learning.core.evaluation_sums import OWN, federated_numbers
from fog_learning.core.job_metrics import JobMetrics
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.protocols.secure.channel import CUT, Abandoned, Broken, Opened, SecureServerChannel
from fog_learning.protocols.secure.messages import Metrics
from fog_learning.protocols.star.messages import Behind, Branch, CatchUp, CodedCall, CodedUpdate, RoundCall, Update, branch_at

CHANNEL_OPS: Final = SERVER_OPS
"""The ops whose ends the server passes to its channel's `ran`."""


class Recall(NamedTuple):
    """The trainer cannot work on the call that it has."""

    task: str


ServerEvent: TypeAlias = Event | Recall | Opened | Abandoned | Broken
Received: TypeAlias = tuple[list[Command], list[ServerEvent]]
"""The channel's own commands, and the events that it passes on to the server."""


class PlainServerEnd(PlainServerChannel):
    """Calls carry whole models, and updates come as they are. Its docstrings and those of its base describe the interface of all three forms."""

    __slots__ = ()

    holds_back = False
    """An Update only says that its trainer is ready. The weights stay there until `collect`, so they are gone with the trainer's instance."""
    min_updates = 0
    """The number below which a round cannot close."""
    repeats_updates = False
    """A trainer answers a repeated call with the same update, so the server need not keep one that comes before its round."""

    @property
    def takes_late_updates(self) -> bool:
        """Whether an update can count after its round."""
        return True

    def call(self, task: str, slot: int, call: RoundCall) -> Send:
        """Return the call of one trainer."""
        return Send(task, call, latest=True)

    def call_all(self, live: Mapping[str, int], call: RoundCall) -> list[Command]:
        """Return the call of all live trainers (task -> slot), as one broadcast if they need the same."""
        return [Cast("trainer", call, latest=True)]

    def recall(self, task: str, slot: int, call: RoundCall) -> list[Command]:
        """Return a second call for a trainer whose first one may have named a model that the server does not have."""
        return []

    def receive(self, event: Event, live: Mapping[str, int], like: Ref | None, now: float) -> Received:
        """Take any event before the server does. like: the round's weights; None if it only evaluates."""
        if isinstance(event, Delivered) and isinstance(event.message, CodedUpdate):
            return [Measure("updates", 1, "bad")], []
        return [], [event]

    def is_current(self, update: Update, branch: Branch, is_open: bool) -> bool:
        """Whether an update of the newest round was made from that round's weights, which are of this branch."""
        return update.branch == branch

    def base_of(self, update: Update) -> HeldModel | None:
        """Return the `base` for `take`."""
        return None

    def collect(self, number: int, ready: Iterable[tuple[str, int, int]], now: float) -> list[Command]:
        """Ask the trainers (task, slot, examples) for the updates that they hold back. Opened, Abandoned or Broken follows if this returns commands."""
        return []

    def evaluation(self, parts: Mapping[int, Numbers], metrics: JobMetrics | UnsetType) -> Numbers:
        """Return the federated evaluation of the closing round. parts: by slot, as the updates have brought them."""
        return federated_numbers(parts, metrics)

    def waiting(self) -> Waiting | None:
        """Return what `collect` waits for."""
        return None


class CompressedServerEnd(CompressedServerChannel, PlainServerEnd):
    """Calls carry the changes of a reference model and receipts. A trainer that cannot follow says Behind, and gets a CatchUp."""

    repeats_updates = True

    heard_from: str = ""
    """The trainer that has joined or sent a message in this step. The server cannot know which model it holds."""

    @property
    def takes_late_updates(self) -> bool:
        return self.up.codec not in ("tcs", "sign")

    # With `up: auto`, trainers get their codecs as soon as there is a reference model: a roster together, and later ones as they join.

    def begin(self, refs: Mapping[str, Ref], numbers: Numbers) -> Ref:
        weights = super().begin(refs, numbers)
        self.place()
        return weights

    def rebuild(self, weights: Ref | None, layers: str = "") -> tuple[Ref | None, list[Command]]:
        rebuilt = super().rebuild(weights, layers)
        self.place()
        return rebuilt

    def meet(self, peer: Peer) -> None:
        super().meet(peer)
        if peer.task == self.heard_from:
            self.place()

    def call(self, task: str, slot: int, call: RoundCall) -> Send:
        """A trainer whose model is unknown gets the last change, and asks if that is not enough."""
        again = task == self.heard_from
        model = self.deliver(slot, self.reference(slot).before if again else None)
        self.holds[slot] = model.digest
        self.calling([slot], None if again else model)
        return Send(task, replace(CodedCall.of(call, model, self.up_of(slot)), receipt=self.receipts.of(slot), again=again), latest=True)

    def call_all(self, live: Mapping[str, int], call: RoundCall) -> list[Command]:
        model = self.broadcast(live.values())
        if model is None:
            return [self.call(task, slot, call) for task, slot in live.items()]
        up = self.up_of(next(iter(live.values()), -1))
        return [Cast("trainer", replace(CodedCall.of(call, model, up), receipts=self.receipts.newest), latest=True)]

    def recall(self, task: str, slot: int, call: RoundCall) -> list[Command]:
        """Only `up: auto` has several reference models, of which a replica keeps one."""
        return [self.call(task, slot, call)] if self.chooser else []

    def receive(self, event: Event, live: Mapping[str, int], like: Ref | None, now: float) -> Received:
        match event:
            case Joined(Peer(task=task)) | Delivered(task):
                self.heard_from = task
            case _:
                self.heard_from = ""
        if isinstance(event, Delivered) and isinstance(event.message, Behind) and event.sender in live:
            return self._catch_up(event.sender, live[event.sender], event.message)
        return [], [event]

    def _catch_up(self, task: str, slot: int, behind: Behind) -> Received:
        if not self.references:
            return [], [Recall(task)]
        model = self.deliver(slot, behind.holds)
        self.holds[slot] = model.digest
        self.calling([slot], None)
        answer = Send(task, CatchUp(behind.calls, model, self.receipts.of(slot)), latest=True)
        return [answer], [] if model.digest == behind.wants else [Recall(task)]

    def is_current(self, update: Update, branch: Branch, is_open: bool) -> bool:
        """The references move on while the round closes, and any update is late then."""
        return not is_open or self.base_of(update) is not None

    def base_of(self, update: Update) -> HeldModel | None:
        return next((each.held for each in self.references.values() if branch_at(each.held.digest) == update.branch), None)


class SecureServerEnd:
    """Collects the updates as a masked sum (ADR 66). All that it does not define, such as sending the models, is left to a channel of another form."""

    holds_back = True
    min_updates = SMALLEST_GROUP
    takes_late_updates = False

    def __init__(self, inner: PlainServerEnd, sums: SecureServerChannel, state: ServerWithChannel) -> None:
        self.inner, self.sums, self.state = inner, sums, state

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def receive(self, event: Event, live: Mapping[str, int], like: Ref | None, now: float) -> Received:
        commands, events = self.inner.receive(event, live, like, now)
        match event:
            case Started(roster) | Rewound(_, roster):
                self.state.instance = next(((peer.since, peer.incarnation) for peer in roster if peer.role == "server"), self.state.instance)
            case Delivered(sender, Update() as update) if events:  # nothing else that a single trainer sends may enter the round
                return [], [Delivered(sender, update.as_ready())]
            case Joined(peer) if self.sums.busy:
                return self.sums.joined(peer.task), events
            case Left(peer, False) if self.sums.busy:
                return self._with_outcome(self.sums.left(peer.task, now), events)
            case Woke() if self.sums.busy:
                return self._with_outcome(self.sums.woke(now), events)
            case _ if self.sums.concerns(event):
                return self._with_outcome(self.sums.handle(event, like, now), [])
        return commands, events

    def _with_outcome(self, commands: list[Command], events: list[ServerEvent]) -> Received:
        outcome = self.sums.take_outcome()
        if outcome is None:
            return [*commands, *self._alarm()], events
        if isinstance(outcome, Opened):
            self.state.metrics = outcome.metrics
        return commands, [*events, outcome]

    def _alarm(self) -> list[Command]:
        at = self.sums.wakes_at()
        return [] if at is None else [WakeAt(at)]

    def collect(self, number: int, ready: Iterable[tuple[str, int, int]], now: float) -> list[Command]:
        members = {task: (slot, examples) for task, slot, examples in ready}
        requests = self.sums.close(number, self.state.instance or (0, 0), number - 1, members, now)
        return [*requests, *self._alarm()]

    def evaluation(self, parts: Mapping[int, Numbers], metrics: JobMetrics | UnsetType) -> Numbers:
        """Only the sum of the parts is known."""
        assert self.state.metrics
        numbers = federated_numbers({0: self.state.metrics.evaluation}, metrics)
        return {name: value for name, value in numbers.items() if not name.startswith(OWN)}

    def waiting(self) -> Waiting | None:
        return self.sums.waiting()

    @property
    def numbers(self) -> Numbers:
        training = self.state.metrics.training if self.state.metrics else {}
        return self.inner.numbers | ({CUT: training[CUT]} if CUT in training else {})

    def note(self, live: Iterable[int] = ()) -> str:
        return "; ".join(part for part in (self.inner.note(live), self.sums.note()) if part)


Channel: TypeAlias = PlainServerEnd | SecureServerEnd
_PLAIN: Final = PlainServerEnd()


class ServerWithChannel(Machine, kw_only=True):
    """The base of a star's server, which stores the state of its channel."""

    compressed: CompressedServerEnd | None = field(default=None, name="coding")
    secure: SecureServerChannel | UnsetType = UNSET
    instance: tuple[int, int] | UnsetType = UNSET
    """With `secure`: the server's view and incarnation."""
    metrics: Metrics | UnsetType = UNSET
    """With `secure`: those of the last sum."""

    @property
    def channel(self) -> Channel:
        channel = self.compressed or _PLAIN
        return SecureServerEnd(channel, self.secure, self) if self.secure else channel

    def copied(self) -> Self | None:
        """Return the state without the channel's models; None unless the channel rebuilds them."""
        return None if self.compressed is None else replace(self, compressed=self.compressed.copied())
