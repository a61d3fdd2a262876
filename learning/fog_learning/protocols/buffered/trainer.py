"""The trainer of asynchronous rounds (protocol and ops: fog_learning.protocols.buffered.descriptor)."""

from __future__ import annotations

from msgspec import UNSET, UnsetType, field

from fog_common.runtime.machine import (
    Cancel,
    Command,
    Delivered,
    Event,
    Failed,
    Joined,
    Numbers,
    OpNumbers,
    Peer,
    Ran,
    Ref,
    Rewound,
    Run,
    Save,
    Send,
    Started,
    Tag,
    Waiting,
)
from fog_learning.compression.channel import Model
from fog_learning.compression.messages import Delivery
from fog_learning.protocols.buffered.channel import TrainerWithChannel
from fog_learning.protocols.buffered.evaluation import TrainerEvaluations
from fog_learning.protocols.buffered.messages import SERVER, Base, CodedTurnCall, EvaluationCall, TurnBehind, TurnCall, TurnTrouble, TurnUpdate
from fog_learning.protocols.rounds.first_weights import gives_first_weights
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.rounds.train_metrics import measure_loss, train_metrics
from fog_learning.protocols.star.trainer import AVERAGING, TrainerOps


class BufferTrainer(TrainerWithChannel):
    """Makes one update for each turn. Unless it or its channel has a state it makes no checkpoint: a call is all that it takes to make an update again."""

    slot: int
    steps: int
    prox_mu: float = 0.0
    server: tuple[str, int, int] = ("", 0, 0)
    """(node, view, incarnation) of the server's instance."""
    newest: tuple[int, int] = (0, 0)
    """(turn, version) of that instance's newest call."""
    turn: int = 0
    base: Base = Base(0, "")
    running: Tag = ()
    """Of the op that runs; its first word names the op."""
    weights: Ref | None = None
    """The model from which the running training began."""
    measured: Numbers = field(default_factory=dict)
    """Numbers of the last training."""
    update: TurnUpdate | None = None
    """The finished update of `turn`, for a server that asks again."""
    since: float = 0.0
    state: LearnerState | UnsetType = UNSET
    """A Learner's state, or the personalised one if `ops` keeps it."""
    saves: int | UnsetType = UNSET
    """Checkpoints so far."""
    evaluations: TrainerEvaluations | UnsetType = UNSET
    wanted: Delivery | UnsetType = UNSET
    """The channel's name for the model of the turn."""
    made: list[TurnUpdate] | UnsetType = UNSET
    """The updates that the channel remembers."""
    ops: TrainerOps | UnsetType = UNSET
    """UNSET: those of federated averaging. `layers` is one of their numbers."""

    @gives_first_weights
    def step(self, event: Event, now: float) -> list[Command]:
        evaluating = self.evaluations.step(event, self.state.newest if self.state else None) if self.evaluations else []
        return [*evaluating, *self._react(event, now)]

    def _react(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster) | Rewound(_, roster):
                self.since = now
                for peer in roster:
                    self._meet(peer)
            case Joined(peer):
                self._meet(peer)
            case Delivered(sender, TurnCall() | CodedTurnCall() as call) if sender == SERVER and (call.turn, call.bases[-1].version) >= self.newest:
                self.newest = (call.turn, call.bases[-1].version)
                return self._called(call)
            case Delivered(sender, EvaluationCall(base)) if sender == SERVER and self.evaluations and base.version == self.evaluations.last:
                return self._abandon()  # no round is left for the update, and the result is to have the state that is evaluated
            case Ran((what, *_)) if event.tag == self.running:
                self.running, self.since = (), now
                if what == "fetched" and self.wanted:
                    self.channel.fetched(event)
                    return [self._fetch(self.wanted)]
                return [self._trained(event)] if what == "trained" else self._encoded(event, now)
            case Failed((what, *_), why) if event.tag == self.running:
                self.running, self.weights, self.since = (), None, now
                if what == "fetched" and self.wanted and self.channel.failed(self.wanted):
                    return [Send(SERVER, TurnBehind(self.turn), latest=True)]
                return [Send(SERVER, TurnTrouble(self.turn, f"training failed: {why}"), latest=True)]
        return []

    def waiting(self, now: float) -> Waiting | None:
        return None if self.running else Waiting("the next round", since=self.since)

    def progress(self) -> int:
        return self.base.version + 1 if self.turn else 0

    def own_model(self, shared: Ref | None) -> Ref | Run | None:
        return self.ops.own_model(shared, self.state.newest if self.state else None, self._numbers) if self.ops else None

    @property
    def _numbers(self) -> OpNumbers:
        return {"slot": self.slot, **(self.ops or AVERAGING).numbers}

    def _meet(self, peer: Peer) -> None:
        if peer.role == SERVER and (instance := (peer.node, peer.since, peer.incarnation)) != self.server:
            self.server, self.newest = instance, (0, 0)  # a new instance may have fallen back

    def _called(self, call: TurnCall | CodedTurnCall) -> list[Command]:
        wanted = self.channel.receive(call)
        updates = (*(self.made or ()), self.update)
        made = next((update for update in updates if update and update.turn == call.turn and update.base in call.bases), None)
        if made is None and self.weights is not None and call.turn == self.turn and self.base in call.bases:
            return []
        obsolete = self._abandon()
        self.turn, self.base, self.update = call.turn, made.base if made else call.bases[-1], made
        if made is not None:
            return [*obsolete, Send(SERVER, made, latest=True)]
        self.wanted = wanted
        return [*obsolete, self._fetch(call.model)]

    def _abandon(self) -> list[Command]:
        """Give up the running turn, which then leaves no trace in the state."""
        tag, self.running, self.weights = self.running, (), None
        if self.state:
            self.state.drop()
        return [Cancel(tag)] if tag else []

    def _tag(self, what: str) -> Tag:
        return what, self.turn, self.base.branch

    def _run(self, run: Run) -> Run:
        self.running = run.tag
        return run

    def _fetch(self, model: Model) -> Command:
        """Take the next step towards the model of the turn, or begin to train from it."""
        way = self.channel.fetch(model, self._tag("fetched"), str(self._numbers.get("layers", "")))
        if way is None:
            return Send(SERVER, TurnBehind(self.turn), latest=True)
        if isinstance(way, Run):
            return self._run(way)
        self.weights = way
        return self._run(self.channel.skip(self.turn, model, self._tag("encoded")) or self._train(way))

    def _train(self, weights: Ref) -> Run:
        numbers: OpNumbers = {**self._numbers, "round": self.turn, "steps": self.steps, "prox_mu": self.prox_mu}
        inputs = {"weights": weights, **(self.state.begin(self.turn) if self.state else {})}
        return Run((self.ops or AVERAGING).train, inputs, self._tag("trained"), numbers)

    def _trained(self, event: Ran) -> Run:
        """Return the op that makes the update: the change of the weights, coded or not."""
        assert self.weights is not None
        self.measured, trained, tag = event.numbers, event.refs["weights"], self._tag("encoded")
        if self.state:
            self.state.trained(event.refs)
        encoding = self.channel.encode(self.turn, self.wanted or self.weights, trained, tag, int(event.numbers["examples"]), {})
        return self._run(encoding or Run("difference", {"trained": trained, "base": self.weights}, tag))

    def _encoded(self, event: Ran, now: float) -> list[Command]:
        change, examples, metrics = event.refs.get("change") or event.refs["coded"], int(self.measured["examples"]), train_metrics(self.measured)
        update = TurnUpdate(self.turn, self.base, change, examples, self.measured.get("loss", UNSET), metrics=metrics or UNSET)
        update = self.channel.outgoing(update, event, now)
        self.made = [each for each in (*(self.made or ()), update) if self.channel.remembers(each)] or UNSET
        self.update, self.weights = update, None
        return [*self._save(), Send(SERVER, update, latest=True), *measure_loss(self.measured)]

    def _save(self) -> list[Command]:
        """The residual and the state are durable before the update leaves."""
        was_used = bool(self.state and self.state.is_used)
        if self.state:
            self.state.commit()
        if not (self.channel.has_state or was_used or (self.state and self.state.is_used)):
            return []
        self.saves = (self.saves or 0) + 1
        return [Save(self.saves)]
