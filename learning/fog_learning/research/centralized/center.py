"""The tasks of centralized training: sources send their samples, and the center trains on them (protocol and ops: method.py)."""

from __future__ import annotations

from typing import Literal

from msgspec import UNSET, UnsetType, field

from fog_common.runtime.machine import (
    Cast,
    Command,
    Delivered,
    Event,
    Failed,
    Handle,
    Joined,
    Left,
    Machine,
    Measure,
    Numbers,
    Peer,
    Ran,
    Ref,
    Rewound,
    RoundRecord,
    Run,
    Save,
    Send,
    Started,
    Waiting,
    WakeAt,
)
from fog_learning.core.evaluation_sums import federated_numbers, rated_numbers
from fog_learning.core.round_log import Ledger
from fog_learning.protocols.evaluator.federated import PeerEvaluations
from fog_learning.protocols.evaluator.remote import ModelRated, RateModel
from fog_learning.research.centralized.messages import AskSamples, NoSamples, Plan, Samples


class SampleSource(Machine):
    """A source of centralized training: a node with data (protocol and ops: fog_learning.research.centralized.method)."""

    slot: int
    asked: str = ""
    """Task that waits for the samples; '' for none."""
    since: float = 0.0

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started() | Rewound():
                self.since = now
            case Delivered(sender, AskSamples()) if not self.asked:
                self.asked = sender
                return [Run("samples", {}, ("samples",), {"slot": self.slot})]
            case Ran(("samples",), refs, numbers) if self.asked:
                sender, self.asked, self.since = self.asked, "", now
                return [Send(sender, Samples(self.slot, refs["samples"], int(numbers["examples"])))]
            case Failed(("samples",), why) if self.asked:
                sender, self.asked, self.since = self.asked, "", now
                return [Send(sender, NoSamples(self.slot, why))]
            case Delivered(sender, RateModel(ticket, _, weights)):
                return [Run("evaluate_local", {"weights": weights}, ("evaluated", sender, *ticket), {"slot": self.slot, "layers": ""})]
            case Ran(("evaluated", str(center), int(instance), int(request)), _, numbers):
                return [Send(center, ModelRated((instance, request), numbers))]
            case Failed(("evaluated", str(center), int(instance), int(request)), why):
                return [Send(center, ModelRated((instance, request), why=why))]
        return []

    def waiting(self, now: float) -> Waiting | None:
        return None if self.asked else Waiting("a question", since=self.since)


OPT = Handle("opt")
WAIT_S = 300.0
"""For the next answer in a federated evaluation."""


class Center(Machine):
    plan: Plan
    ledger: Ledger
    phase: Literal["starting", "collecting", "training"] = "starting"
    weights: Ref | None = None
    opt: Ref | None = None
    sources: dict[str, int] = field(default_factory=dict)
    """Live sources: task -> slot."""
    owners: dict[int, str] = field(default_factory=dict)
    """slot -> its source, for all sources so far."""
    samples: dict[int, Ref] = field(default_factory=dict)
    counts: dict[int, int] = field(default_factory=dict)
    """slot -> number of its examples."""
    since: float = 0.0
    evaluation: PeerEvaluations | UnsetType = UNSET
    """The federated evaluation of the round that has just ended, for which training waits."""

    def step(self, event: Event, now: float) -> list[Command]:
        if self.ledger.over:
            return []
        commands = self._react(event, now)
        return commands if self.evaluation is UNSET else [*commands, *self._evaluate(self.evaluation, event, now)]

    def _react(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._meet(roster)
                return [Run("init", {}, ("init",), {"layers": ""})]
            case Rewound(_, roster):
                self._meet(roster)
                missing: list[Command] = [Send(task, AskSamples(), latest=True) for task, slot in self.sources.items() if slot not in self.samples]
                return [*missing, *self._train_if_ready()]
            case Joined(peer) if peer.role == "source":
                self.sources[peer.task], self.owners[peer.slot] = peer.slot, peer.task
                return [] if peer.slot in self.samples or self.phase == "starting" else [Send(peer.task, AskSamples(), latest=True)]
            case Left(peer, False) if peer.role == "source":
                self.sources.pop(peer.task, None)
                return self._train_if_ready()
            case Delivered(sender, Samples(slot, samples, examples)) if slot not in self.samples and self.owners.get(slot) == sender:
                self.samples[slot], self.counts[slot] = samples, examples
                return self._train_if_ready()
            case Delivered(sender, NoSamples(slot, why)) if slot not in self.samples and self.owners.get(slot) == sender:
                return self.ledger.fail(f"slot {slot} does not share its samples: {why}")
            case Ran(("init",), refs):
                self.weights, self.phase, self.since = refs["weights"], "collecting", now
                return [Cast("source", AskSamples(), latest=True)]
            case Ran(("trained", number), refs, numbers) if number == self.ledger.round:
                return self._trained(refs, numbers, now)
            case Ran(("rated", number), _, numbers):
                return self._evaluated(int(number), rated_numbers(numbers))
            case Failed((what, *_), why):
                return self.ledger.fail(f"{what} failed in round {self.ledger.round}: {why}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.evaluation is not UNSET:
            return self.evaluation.waiting("source")
        if self.phase != "collecting":
            return None
        who = tuple(task for task, slot in self.sources.items() if slot not in self.samples)
        return Waiting("samples", len(self.samples), max(1, len(self.samples) + len(who)), who, self.since)

    def progress(self) -> int:
        return self.ledger.round

    def _meet(self, roster: tuple[Peer, ...]) -> None:
        self.sources = {peer.task: peer.slot for peer in roster if peer.role == "source"}
        self.owners |= {slot: task for task, slot in self.sources.items()}

    def _train_if_ready(self) -> list[Command]:
        if self.phase != "collecting" or not self.samples or any(slot not in self.samples for slot in self.sources.values()):
            return []
        self.phase = "training"
        return [Save(0), self._train()]

    def _train(self) -> Run:
        assert self.weights is not None
        number = self.ledger.open()
        refs: dict[str, Ref] = {"weights": self.weights, **{f"samples{slot}": self.samples[slot] for slot in sorted(self.samples)}}
        if self.opt is not None:
            refs["opt"] = self.opt
        return Run(
            "train_union",
            refs,
            ("trained", number),
            {"round": number, "steps": self.plan.round_steps},
            {"weights": Handle(f"weights{number}"), "opt": OPT},
        )

    def _trained(self, refs: dict[str, Ref], numbers: Numbers, now: float) -> list[Command]:
        self.weights, self.opt = refs["weights"], refs["opt"]
        number, last = self.ledger.round, self.ledger.last
        record = RoundRecord(
            number, now, len(self.samples), int(numbers["examples"]), {"loss": numbers["loss"], "samples": float(sum(self.counts.values()))}
        )
        measured = Measure("loss", numbers["loss"])
        rated = self.ledger.rates_here(number)
        closed = self.ledger.close(record, rate=self.ledger.rates(number), weights=self.weights)
        if self.ledger.waits_for(number) and not rated:
            self.evaluation = PeerEvaluations(WAIT_S)
            return [measured, Save(number), *self.evaluation.begin((0, number), number, self.weights, self.sources, now, "source")]
        rating: list[Command] = [Run("evaluate", {"weights": self.weights}, ("rated", number), {"round": number})] if rated else []
        if not last:
            following: list[Command] = [self._train()]
        else:
            following = [] if rated else self.ledger.finish(self.weights)
        return [measured, *closed, Save(number), *rating, *following]

    def _evaluate(self, evaluation: PeerEvaluations, event: Event, now: float) -> list[Command]:
        """Go on with the federated evaluation, and after it with the next round."""
        assert self.weights is not None
        number, commands = self.ledger.round, list[Command]()
        match event:
            case Rewound():
                commands += evaluation.begin((0, number), number, self.weights, self.sources, now, "source")
            case Joined(peer) if peer.role == "source":
                commands += evaluation.again(peer.task, number, self.weights, now)
            case Left(peer, False):
                evaluation.left(peer.task, self.ledger.rounds, now)
            case Delivered(sender, ModelRated(why=why) as answer) if sender in self.sources:
                if why:
                    return self.ledger.fail(f"{sender} cannot evaluate the model: {why}")
                evaluation.heard(sender, answer, now)
        if (parts := evaluation.ended(now).get(number)) is None:
            return [*commands, WakeAt(min(evaluation.times()))]
        self.evaluation, by_slot = UNSET, {slot: parts[task] for slot, task in sorted(self.owners.items()) if task in parts}
        commands += self._evaluated(number, federated_numbers(by_slot, self.ledger.metrics))
        return commands if self.ledger.last else [*commands, self._train()]

    def _evaluated(self, number: int, numbers: Numbers) -> list[Command]:
        rated = self.ledger.rate(number, numbers)
        if not rated or number < self.ledger.rounds:
            return rated
        assert self.weights is not None
        return [*rated, *self.ledger.finish(self.weights)]
