"""The observer of gossip keeps the history, evaluates one peer's model now and then, and makes the result of the last models of all."""

from __future__ import annotations

import random
import zlib
from typing import Final

from msgspec import UNSET, Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Failed,
    Finish,
    Joined,
    Left,
    Machine,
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
from fog_common.wire.types import FEW
from fog_learning.core.evaluation_sums import federated_numbers, rated_numbers
from fog_learning.core.round_log import Ledger
from fog_learning.core.source_contributions import without_parts
from fog_learning.methods.gossip.final_model import TAG, Collection
from fog_learning.methods.gossip.messages import AskModel, Halted, Plan, Report, Told
from fog_learning.protocols.evaluator.federated import PeerEvaluations
from fog_learning.protocols.evaluator.remote import ModelRated, RemoteEvaluation, evaluated_remotely
from fog_learning.protocols.rounds import result_origin
from fog_learning.protocols.rounds.strikes import MOST_EXAMPLES
from fog_learning.protocols.rounds.train_metrics import LOSS, mean_metrics, train_metrics

MOST_SKETCHES: Final = 128
"""Sketches that the observer keeps of rounds to come, or more if the peers' graph may let one peer run so far ahead of another. After an outage
the reports of hundreds of rounds come in any order: rounds further ahead stay without their consensus error, and the state stays small."""

NEWER: Final = 16
"""Rounds by which an evaluated model may be newer than the round that shows its evaluation. After an outage the peers are far ahead: older rounds stay
without an evaluation, and later ones do not wait for it."""

ERROR: Final = "consensus_error"
UNUSED_TICKETS: Final = 1 << 20
"""A stopped observer begins at a checkpoint, after which it may have made requests. It skips their tickets, whose answers are of other models."""


class Owner(Struct, array_like=True):
    """What the observer knows of a peer's data."""

    slot: int
    rows: int
    """As the table says; 0: unknown."""
    examples: int = 0
    """As its newest report with any says."""

    def weight(self, claimed: int) -> int:
        """The examples by which its model counts: no more than the table gives it."""
        return min(claimed or self.examples or self.rows or 1, self.rows or MOST_EXAMPLES - 1)


class Observer(Machine):
    """The root of gossip. It closes a round when all live peers have reported it, and no peer waits for that."""

    ledger: Ledger
    seed: int
    peers: dict[str, int] = field(default_factory=dict)
    """Live peer -> the newest round up to which all its reports have come."""
    told: dict[str, int] = field(default_factory=dict)
    """The same for all peers so far, including those that left."""
    ahead: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    """(first, last) of rounds whose reports came before earlier ones: after an outage reports come in any order."""
    reports: dict[int, dict[str, Report]] = field(default_factory=dict)
    asked: dict[int, str] = field(default_factory=dict)
    """Round before the last -> the peer whose model is evaluated; '' if there was no peer to ask."""
    result: Ref | None = None
    since: float = 0.0
    remote: RemoteEvaluation | None = None
    wait_s: float = Plan().wait_s
    owners: dict[str, Owner] = field(default_factory=dict)
    """Of all peers so far."""
    instance: int = 0
    """A number of this instance of the observer, for its tickets."""
    collection: Collection | None = None
    evaluations: PeerEvaluations | None = None

    @property
    def round(self) -> int:
        """Rounds that all live peers have finished."""
        return self.ledger.round

    def stop(self, why: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """Make the newest closed round the last, and collect the models that the peers have by now."""
        self._know(roster)
        if not self.round or not self.peers:
            return [Finish(why=f"{why}; there was no model yet")]
        if self.remote is not None:
            self.remote.meet(roster)
            self.remote.requests, self.remote.count = [], self.remote.count + UNUSED_TICKETS
        self.ledger.rounds, self.asked, self.evaluations = self.round, {}, None
        closed = self.ledger.reopen(self.round, now)
        record = self.ledger.unrated[self.round]  # it may have the evaluation of one peer's model
        trained = {name: value for name, value in record.numbers.items() if name in (LOSS, ERROR)} | train_metrics(record.numbers)
        self.ledger.unrated[self.round] = replace(record, numbers=trained)
        self._collect(now)
        return [*closed, *self._advance(now)]

    @evaluated_remotely
    def step(self, event: Event, now: float) -> list[Command]:
        return [] if self.ledger.over else [*self._react(event, now), *self._advance(now)]

    def _react(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._know(roster)
                self.since = now
            case Rewound(_, roster):
                self._know(roster)
                self.asked.pop(self.ledger.rounds, None)  # an earlier release asked one peer for the result
                self.evaluations = None
                asked = [command for number in list(self.asked) for command in self._ask(number)]
                # ops for rounds before the checkpoint are lost, so these rounds stay without their numbers
                awaited = {*self.asked, *(request.round for request in (self.remote.requests if self.remote else ()))}
                lost = [
                    command
                    for number in list(self.ledger.unrated)
                    if number < self.round and number not in awaited
                    for command in self._measured(number, None, now)
                ]
                if self.ledger.last:
                    self._collect(now)
                return [*asked, *lost, *self._look(now)]
            case Joined(peer) if peer.role == "peer":
                self._meet(peer)
                self.peers = dict(sorted([*self.peers.items(), (peer.task, self._newest(peer.task))]))
                if self.collection is not None:
                    self.collection.joined(peer.task)
                again = self.evaluations.again(peer.task, self.round, self.result, now) if self.evaluations and self.result else []
                return [*self._ask_again(), *again]
            case Left(peer) if peer.role == "peer":
                self.peers = {name: round_ for name, round_ in self.peers.items() if name != peer.task}
                if self.collection is not None:
                    self.collection.left(peer.task, now)
                if self.evaluations is not None:
                    self.evaluations.left(peer.task, self.ledger.rounds, now)
                return [*self._ask_again(), *self._look(now)]
            case Delivered(sender, Report() as report) if sender in self.peers:
                self._note(sender, report)
                if report.round > self.round:
                    far = report.round - self.round - 1 > max(len(self.peers) // 2, MOST_SKETCHES // len(self.peers))
                    self.reports.setdefault(report.round, {}).setdefault(sender, replace(report, sketch=None) if far else report)
                return self._look(now)
            case Delivered(sender, Told(number, weights, at, examples)) if self.collection and number == self.round and sender in self.owners:
                self.collection.told(sender, weights if at else None, self.owners[sender].weight(examples))
            case Delivered(sender, Told(number, weights, at)) if self.asked.get(number) == sender:
                del self.asked[number]
                if at - number > NEWER or not self.ledger.waits_for(number):
                    return self._evaluated(number, {})
                self.ledger.note(number, result_origin.of_one_peer(self.owners[sender].slot, at))  # a label, for which there is no gauge
                self.ledger.hold(number, weights)
                return self._evaluate(number, weights, now)
            case Delivered(sender, ModelRated() as answer) if self.evaluations is not None:
                self.evaluations.heard(sender, answer, now)
            case Delivered(sender, Halted(why)) if sender in self.peers:  # otherwise its neighbours wait for ever
                return self.ledger.fail(f"{sender} cannot continue: {why}")
            case Ran(("spread", number), _, numbers):
                return self._measured(int(number), numbers["error"], now)
            case Ran(("rated", number), _, numbers):
                return self._evaluated(int(number), rated_numbers(numbers))
            case Ran(tag, refs) if tag == (TAG, "mean"):
                unanswered, self.asked, self.result = self.asked, {}, refs["weights"]
                given_up = [command for number in unanswered for command in self._evaluated(number, {})]
                return [*given_up, *self._evaluate(self.round, self.result, now)]
            case Ran(tag) | Failed(tag) if tag[0] == TAG and self.collection is not None and not self.collection.closed:
                return self.ledger.fail(problem) if (problem := self.collection.ran(event)) else []
            case Failed((what, *_), why):
                doing = {"rated": "the evaluation", TAG: "averaging the peers' models"}.get(str(what), "measuring the disagreement")
                return self.ledger.fail(f"{doing} failed: {why}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.collection is not None and (models := self.collection.waiting()) is not None:
            return models
        if self.remote is not None and (rating := self.remote.waiting(self.ledger)) is not None:
            return rating
        if self.ledger.last:
            return self.evaluations.waiting() if self.evaluations else None
        if not self.peers:
            return Waiting("peers", 0, 1, (), self.since)
        behind = tuple(name for name, number in self.peers.items() if number <= self.round)
        return Waiting(f"round {self.round + 1} of all peers", len(self.peers) - len(behind), len(self.peers), behind, self.since)

    def note(self) -> str:
        return "" if self.remote is None else self.remote.note

    def progress(self) -> int:
        return self.round

    def _know(self, roster: tuple[Peer, ...]) -> None:
        self.peers = {peer.task: self._newest(peer.task) for peer in sorted(roster, key=lambda peer: peer.task) if peer.role == "peer"}
        for peer in roster:
            if peer.role == "peer":
                self._meet(peer)
            elif peer.role == "observer":
                self.instance = zlib.crc32(f"{peer.since}/{peer.incarnation}".encode())

    def _meet(self, peer: Peer) -> None:
        self.owners.setdefault(peer.task, Owner(peer.slot, peer.examples))

    def _newest(self, name: str) -> int:
        return max(self.round, self.told.get(name, 0))

    def _note(self, name: str, report: Report) -> None:
        spans = sorted([*self.ahead.get(name, ()), (report.first or report.round, report.round)])
        newest = self._newest(name)
        for first, last in spans:
            newest = max(newest, last) if first <= newest + 1 else newest
        self.told[name] = self.peers[name] = newest
        self.owners[name].examples = report.examples or self.owners[name].examples
        self.ahead[name] = [span for span in spans if span[1] > newest]

    def _look(self, now: float) -> list[Command]:
        """Close the rounds that all live peers have finished."""
        commands: list[Command] = []
        while not self.ledger.last and self.peers and min(self.peers.values()) > self.round:
            self.ledger.open()
            self.since = now
            reports = [report for _, report in sorted(self.reports.pop(self.round, {}).items()) if report.examples]
            n = sum(report.examples for report in reports)
            numbers = mean_metrics((report.examples, report.numbers) for report in reports)
            self.ledger.close(RoundRecord(self.round, now, len(reports), n, numbers), rate=True)
            sketches = [report for report in reports if report.sketch is not None]
            commands.append(Save(self.round))
            if len(sketches) > 1 and len(sketches) == len(reports):
                refs = {f"sketch{i}": report.sketch for i, report in enumerate(sketches) if report.sketch is not None}
                masses: dict[str, float | int | str] = {f"m{i}": 1 for i in range(len(sketches))}  # the sketches are those of the models
                masses["exact"] = int(all(report.exact for report in sketches))
                commands.append(Run("spread", refs, ("spread", self.round), masses))
            else:
                commands += self._measured(self.round, None, now)
            for number in [number for number in self.asked if number < self.round - NEWER]:
                del self.asked[number]
                commands += self._evaluated(number, {})
        return commands

    def _measured(self, number: int, error: float | None, now: float) -> list[Command]:
        if not self.ledger.waits_for(number):
            return []
        measured: list[Command] = [] if error is None else self.ledger.note(number, {ERROR: error})
        if number < self.ledger.rounds:
            return [*measured, *(self._ask(number) if self.ledger.rates(number) else self._evaluated(number, {}))]
        if self.collection is None:
            self._collect(now)
        return measured

    def _ask(self, number: int) -> list[Command]:
        """Ask a random peer for its model."""
        if not self.peers:
            self.asked[number] = ""
            return []
        self.asked[number] = random.Random(f"ask/{self.seed}/{number}/{len(self.peers)}").choice(list(self.peers))
        return [Send(self.asked[number], AskModel(number))]

    def _ask_again(self) -> list[Command]:
        lost = [number for number, name in self.asked.items() if name not in self.peers]
        return [command for number in lost for command in self._ask(number)]

    def _collect(self, now: float) -> None:
        """Begin the result. A peer that has finished the last round and has left since may be back soon."""
        learner = self.ledger.metrics is not UNSET and self.ledger.metrics.learner
        self.collection, self.result = Collection(self.round, self.wait_s, learner and not self.ledger.evaluation.at_root, now), None
        for name in sorted(self.owners, key=lambda name: self.owners[name].slot):
            if name in self.peers:
                self.collection.joined(name)
            elif self.told.get(name, 0) >= self.round:
                self.collection.left(name, now)

    def _advance(self, now: float) -> list[Command]:
        """Go on with the federated evaluations and the collection, and set the alarm for them."""
        commands: list[Command] = []
        for number, parts in self.evaluations.ended(now).items() if self.evaluations and not self.ledger.over else ():
            by_slot = {self.owners[name].slot: part for name, part in parts.items()}
            commands += self._evaluated(number, federated_numbers(dict(sorted(by_slot.items())), self.ledger.metrics))
        if self.ledger.over:
            return commands
        if (collection := self.collection) is not None:
            commands += collection.advance(now)
            if collection.empty and collection.refusal and all(collection.parts.get(name) in ("refused", "untrained") for name in self.peers):
                return self.ledger.fail(f"no peer has a model for the result: {collection.refusal}")
            if collection.empty and self.told and all(collection.parts.get(name) == "untrained" for name in self.told):
                return self.ledger.fail("no peer has a model for the result: all have lost their checkpoints")
        times = [time for waits in (self.collection, self.evaluations) if waits is not None for time in waits.times()]
        return [*commands, WakeAt(min(times))] if times else commands

    def _evaluate(self, number: int, weights: Ref, now: float) -> list[Command]:
        match self.ledger.evaluation.where:
            case "central":
                return [Run("evaluate", {"weights": weights}, ("rated", number), {"round": number})]
            case "federated":
                self.evaluations = self.evaluations or PeerEvaluations(self.wait_s)
                ticket = (self.instance, number if number < self.ledger.rounds else 0)  # a stopped job's last round may have had another model
                return self.evaluations.begin(ticket, number, weights, self.peers, now)
            case _:
                return self._evaluated(number, {})

    def _evaluated(self, number: int, numbers: Numbers) -> list[Command]:
        if not numbers and (record := self.ledger.unrated.get(number)) is not None:  # it has evaluated nobody's model
            self.ledger.unrated[number] = replace(record, numbers=without_parts(record.numbers))
        rated = self.ledger.rate(number, numbers)
        if not rated or self.ledger.unrated or self.result is None or self.collection is None:
            return rated
        if self.ledger.classes is not UNSET and self.ledger.classes[0] != self.round:  # they are of one peer's model
            self.ledger.classes = UNSET
        (finish,) = self.ledger.finish(self.result)
        assert isinstance(finish, Finish)
        parts = result_origin.of_parts({self.owners[name].slot: part for name, part in self.collection.parts.items()})
        figures = finish.numbers if len(finish.numbers) + len(parts) <= FEW else without_parts(finish.numbers)
        return [*rated, replace(finish, numbers=figures | parts)]
