"""The trainer of asynchronous rounds (protocol and ops: fog_learning.protocols.buffered.descriptor)."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import UNSET, UnsetType, field

from fog_common.runtime.machine import (
    Cancel,
    Command,
    Delivered,
    Event,
    Failed,
    Joined,
    Machine,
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
from fog_learning.protocols.buffered.coding import TurnCoding
from fog_learning.protocols.buffered.evaluation import TrainerEvaluations
from fog_learning.protocols.buffered.messages import SERVER, Base, CodedTurnCall, TurnBehind, TurnCall, TurnTrouble, TurnUpdate
from fog_learning.protocols.rounds.first_weights import gives_first_weights
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.rounds.train_metrics import measure_loss, train_metrics


class BufferTrainer(Machine):
    """Without compression and a Learner's state it saves nothing: a call is all that it takes to make an update again."""

    slot: int
    steps: int
    prox_mu: float = 0.0
    coding: TurnCoding | None = None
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
    saves: int | UnsetType = UNSET
    """Checkpoints that were made for that state alone."""
    evaluations: TrainerEvaluations | UnsetType = UNSET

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
            case Ran(tag, refs, numbers) if tag == self.running:
                self.running, self.since = (), now
                return self._ran(str(tag[0]), refs, numbers)
            case Failed(tag, why) if tag == self.running:
                self.running, self.weights, self.since = (), None, now
                if self.coding is not None and tag[0] == "prepared" and self.coding.gives_up():
                    return [Send(SERVER, TurnBehind(self.turn), latest=True)]
                return [Send(SERVER, TurnTrouble(self.turn, f"training failed: {why}"), latest=True)]
        return []

    def waiting(self, now: float) -> Waiting | None:
        return None if self.running else Waiting("the next round", since=self.since)

    def progress(self) -> int:
        return self.base.version + 1 if self.turn else 0

    def _meet(self, peer: Peer) -> None:
        if peer.role == SERVER and (instance := (peer.node, peer.since, peer.incarnation)) != self.server:
            self.server, self.newest = instance, (0, 0)  # a new instance may have fallen back

    def _called(self, call: TurnCall | CodedTurnCall) -> list[Command]:
        same = call.turn == self.turn and self.base in call.bases
        made = self.coding.hear(call) if self.coding is not None and isinstance(call, CodedTurnCall) else self.update if same else None
        if same and self.weights is not None and made is None:
            return []
        obsolete: list[Command] = [Cancel(self.running)] if self.running else []
        if self.state:
            self.state.drop()
        self.turn, self.base, self.update, self.running, self.weights = call.turn, made.base if made else call.bases[-1], made, (), None
        if made is not None:
            return [*obsolete, Send(SERVER, made, latest=True)]
        if isinstance(call, TurnCall):
            return [*obsolete, self._train(call.weights)]
        assert self.coding is not None
        self.coding.wanted = call.model.digest
        return [*obsolete, self._prepare(self.coding)]

    def _begin(self, what: str) -> Tag:
        self.running = (what, self.turn, self.base.branch)
        return self.running

    def _prepare(self, coding: TurnCoding) -> Command:
        way = coding.prepare(self._begin("prepared"))
        if way is None:
            self.running = ()
            return Send(SERVER, TurnBehind(self.turn), latest=True)
        if isinstance(way, Run):
            return way
        if not coding.residual.full:
            return self._train(way.weights)
        self.weights = way.weights
        return coding.encode(self.slot, self.turn, way.weights, way.weights, self._begin("changed"))

    def _train(self, weights: Ref) -> Run:
        self.weights = weights
        numbers: OpNumbers = {"slot": self.slot, "round": self.turn, "steps": self.steps, "prox_mu": self.prox_mu}
        return Run("train", {"weights": weights, **(self.state.begin(self.turn) if self.state else {})}, self._begin("trained"), numbers)

    def _ran(self, what: str, refs: Mapping[str, Ref], numbers: Numbers) -> list[Command]:
        if what == "prepared" and self.coding is not None:
            self.coding.prepared(refs, numbers)
            return [self._prepare(self.coding)]
        assert self.weights is not None
        if what == "trained":
            self.measured = numbers
            if self.state:
                self.state.trained(refs)
            if self.coding is not None:
                return [self.coding.encode(self.slot, self.turn, refs["weights"], self.weights, self._begin("changed"))]
            return [Run("difference", {"trained": refs["weights"], "base": self.weights}, self._begin("changed"))]
        change, examples, metrics = refs["coded" if self.coding else "change"], int(self.measured["examples"]), train_metrics(self.measured)
        update = TurnUpdate(self.turn, self.base, change, examples, self.measured.get("loss", UNSET), metrics=metrics or UNSET)
        self.update, self.weights = update if self.coding is None else self.coding.encoded(update, self.weights, refs, numbers), None
        return [*self._save(), Send(SERVER, self.update, latest=True), *measure_loss(self.measured)]

    def _save(self) -> list[Command]:
        """The residual and a Learner's state are durable before the update leaves."""
        was_used = bool(self.state and self.state.is_used)
        if self.state:
            self.state.commit()
        if self.coding is not None:
            return [Save(self.coding.saves)]
        if not (was_used or (self.state and self.state.is_used)):
            return []
        self.saves = (self.saves or 0) + 1
        return [Save(self.saves)]
