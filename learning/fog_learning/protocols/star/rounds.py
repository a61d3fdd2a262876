"""The state of a star's server, and how it opens and closes a round. `Server` adds the events."""

from __future__ import annotations

from typing import Literal

from msgspec import UNSET, UnsetType, field

from fog_common.runtime.machine import (
    Close,
    Command,
    Handle,
    Machine,
    Measure,
    Numbers,
    Peer,
    Ref,
    RoundRecord,
    Run,
    Save,
    WakeAt,
)
from fog_common.runtime.slots import Slots
from fog_learning.core.evaluation_sums import federated_numbers, weighted_mean
from fog_learning.core.ledger import Ledger
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.adaptation import Adaptation
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.sections import Stragglers
from fog_learning.protocols.evaluator.remote import RemoteEvaluation
from fog_learning.protocols.offload.movement.lost_rows import Eras
from fog_learning.protocols.rounds.adapting import adapted_numbers
from fog_learning.protocols.rounds.closing import Closing
from fog_learning.protocols.rounds.first_weights import FirstWeightsRequest
from fog_learning.protocols.rounds.strikes import Strikes
from fog_learning.protocols.rounds.train_metrics import mean_metrics, measure_loss
from fog_learning.protocols.star.averaging import averaging
from fog_learning.protocols.star.coded_messages import CodedUpdate
from fog_learning.protocols.star.counted import Counted, summed
from fog_learning.protocols.star.messages import Branch, Part, RoundCall, Update, branch_of
from fog_learning.protocols.star.server_coding import ServerCoding
from fog_learning.protocols.star.trainers import Trainers
from fog_learning.strategies.batching import UpdateBatches


class ServerRounds(Machine):
    plan: StarSettings
    ledger: Ledger
    closing: Closing
    rules: Aggregation
    conduct: Strikes
    trainers: Trainers
    phase: Literal["starting", "idle", "open", "averaging", "rating", "stopping"] = "starting"
    weights: Ref | None = None
    branch: Branch = ""
    """Branch of the weights."""
    moments: dict[str, Ref] = field(default_factory=dict)
    sum: Handle | None = None
    batches: UpdateBatches = field(default_factory=UpdateBatches)
    answers: list[Counted] = field(default_factory=list)
    heard: dict[int, dict[int, bool]] = field(default_factory=dict)
    """round -> slots whose update came, for the open round and the few before it."""
    troubled: dict[int, str] = field(default_factory=dict)
    """slot -> reason for which it has no update in this round."""
    refused: list[int] = field(default_factory=list)
    """Slots whose update of this round was refused."""
    few: int = 0
    """The last round that had too few updates for the job's rule."""
    late: list[Update | CodedUpdate] = field(default_factory=list)
    """Late updates that wait to be added to the open or the next round."""
    mixed: list[Part] = field(default_factory=list)
    """Late updates in the open round's sum."""
    ahead: list[Update] = field(default_factory=list)
    """Updates of rounds that a lost server had opened; they count if the same weights are made again."""
    stale: int = 0
    """Rounds by which the oldest update in the open round's sum is late."""
    since: float = 0.0
    remote: RemoteEvaluation | None = None
    eras: Eras | None = None
    """With moving rows."""
    coding: ServerCoding | None = None
    """With `compression`; `weights` are the true ones then, and the trainers hold a reference."""
    adaptation: Adaptation | UnsetType = UNSET
    learner: bool | UnsetType = UNSET
    """The job has a Learner, which chooses the metrics of its training."""
    first_weights: FirstWeightsRequest | UnsetType = UNSET

    @property
    def round(self) -> int:
        return self.ledger.round

    @property
    def stragglers(self) -> Stragglers:
        return self.closing.stragglers

    @property
    def model(self) -> Ref:
        """The weights that are rated, and are the result. Trainers can rate only their reference."""
        assert self.weights is not None
        return self.coding.main.held.weights if self.coding is not None and self.ledger.evaluation.where == "federated" else self.weights

    # -- a round opens -----------------------------------------------------------------

    def _meet(self, roster: tuple[Peer, ...]) -> None:
        live = [peer for peer in roster if peer.role == "trainer"]
        for slot in self.trainers.owners.keys() - {peer.slot for peer in live}:
            self._give_up(slot)
        self.trainers.live = {}
        for peer in live:
            self._admit(peer)

    def _give_up(self, slot: int) -> None:
        if self.trainers.lose(slot) and self.eras is not None:
            self.eras.give_up(slot, self.round)

    def _admit(self, peer: Peer) -> bool:
        """Let a trainer take part, unless its node is out of the job."""
        self.trainers.owners[peer.slot] = peer.task
        if admitted := self.conduct.meet(peer):
            self.trainers.admit(peer, self.round)
            if self.coding is not None and self.coding.chooser is not None:
                self.coding.chooser.meet(peer)
        else:
            self.trainers.lose(peer.slot)
        return admitted

    def _open(self, now: float) -> list[Command]:
        """Open the next round (the one after the last only rates the result), or wait for trainers."""
        self.since = now
        if not self.trainers.live:
            self.phase = "idle"
            return []
        self.phase = "open"
        self.ledger.open()
        self.answers, self.troubled, self.refused, self.mixed, self.stale = [], {}, [], [], 0
        self.heard[self.round] = {}
        kept = self.stragglers.late_rounds if self.stragglers.late == "accept" else 1
        self.heard = {number: slots for number, slots in self.heard.items() if number >= self.round - kept}
        calls = self.trainers.open(self._call(), self.round - kept)
        self.closing.open(now, len(self.trainers.live), len(self.trainers.called))
        return [*calls, *self._alarm()]

    def _call(self) -> RoundCall:
        assert self.weights is not None
        rate = self.ledger.evaluation.where == "federated" and self.ledger.rates(self.round - 1)
        return RoundCall(
            self.round, self.weights, train=self.round <= self.ledger.rounds, rate=rate, branch=self.branch, lost=self.eras.lost if self.eras else {}
        )

    def _alarm(self) -> list[Command]:
        known = self.closing.opened_at if any(update.round <= self.round for update in self.ahead) else None
        return [WakeAt(min(at))] if (at := [at for at in (known, *self.closing.wakes_at()) if at is not None]) else []

    # -- a round closes ----------------------------------------------------------------

    def _answered(self, slot: int) -> bool:
        return slot in self.heard[self.round] or slot in self.troubled

    def _close_if_ready(self, now: float) -> list[Command]:
        if self.phase != "open" or self.trainers.asking:
            return []
        have, live = len(self.heard[self.round]), len(self.trainers.called)
        complete = have + len(self.troubled) >= live and all(self._answered(slot) for slot in self.trainers.called.values())
        stuck = complete and not have and any(slot not in self.refused for slot in self.trainers.called.values())
        if self.closing.offer(now, have, live, complete) != "open" or (complete and self.trainers.in_vain(stuck)):
            return self.batches.flush() if self.batches.busy else self._close(now)
        if complete and not have and (calls := self.trainers.widen(self._call())):
            return [*calls, *self._alarm()]
        if stuck:
            return self.ledger.fail(f"no trainer can continue in round {self.round}: {self._first_trouble()}")
        return self._alarm()

    def _close(self, now: float) -> list[Command]:
        self.closing.close()
        if self.round > self.ledger.rounds:
            return self._rated(self.ledger.rounds, self._federated())
        self.phase = "averaging"
        assert self.weights is not None
        if self.eras is not None and not any(answer.examples for answer in self._good()):
            return self._closed(now)
        if not self._good() and not self.mixed and self.trainers.in_vain(stuck=False):
            return self._averaged({"weights": self.weights, **self.moments}, now)
        return self._merging()

    def _merging(self) -> list[Command]:
        """The ops that make the next weights; the last has the tag ("weights", round)."""
        assert self.weights is not None
        return averaging(self.plan, self.rules, self.round, self._good(), self.sum, self.weights, self.moments, self.coding)

    def _good(self) -> list[Counted]:
        """The answers that count, by slot: no result depends on the order in which they came."""
        return sorted((answer for answer in self.answers if not answer.why), key=lambda answer: answer.slots.members)

    def _averaged(self, refs: dict[str, Ref], now: float) -> list[Command]:
        self.weights = refs["weights"]
        self.moments = {name: refs[name] for name in ("m", "v") if name in refs}
        if self.coding is None:
            return self._closed(now)
        measures: list[Measure] = []
        if self.coding.chooser is not None:
            live = self.trainers.live.values()
            self.coding.choose(self.round, self._loss(), live, [slot for slot in self.trainers.called.values() if not self._answered(slot)])
            measures = self.coding.chooser.measures(live)
        return [*self.coding.advance(self.weights, self.round), *measures]

    def _loss(self) -> float:
        return weighted_mean([(answer.examples, answer.numbers.get("loss")) for answer in self._good()])

    def _closed(self, now: float) -> list[Command]:
        """The new weights are ready: close the round, save, open the next or finish."""
        if self.coding is not None and self.coding.main.exact:
            self.weights = self.coding.main.held.weights
        self.sum, good = None, self._good()
        self.trainers.note(answer.slots.members[0] for answer in good)
        for answer in good:
            answer.weights = None
        parts = [*self.mixed, *((self.round, answer.slots.members, self.branch) for answer in good)]
        self.branch = branch_of(self.branch, parts)
        if self.coding is not None:
            self.coding.close(self.round, parts)
        slots = Slots.of(*(slot for answer in good for slot in answer.slots), *(slot for _, late, _ in self.mixed for slot in late))
        trained = mean_metrics((answer.examples, answer.numbers) for answer in good) if self.learner else {"loss": self._loss()}
        numbers = {**trained, **summed(good if self.eras else []), **(self.coding.receipts.numbers if self.coding else {})}
        if not good and self.trainers.in_vain(stuck=False):
            numbers.pop("loss", None)
        record = RoundRecord(
            self.round, now, len(good), sum(answer.examples for answer in good), numbers, slots.bits(), self.trainers.unchosen(slots)
        )
        number, last, ledger = self.round, self.ledger.last, self.ledger
        if self.eras is not None:
            self.eras.close(number, self.trainers.owners)
        # federated: the trainers of this round rated the weights of the one before
        before = [] if self.remote else [command for command in ledger.rate(number - 1, self._federated()) if isinstance(command, Close)]
        closed = [*before, *ledger.close(self._recorded(record), rate=ledger.rates(number), weights=self.model)]
        measured = [*measure_loss(numbers), Measure("staleness_rounds", float(self.stale))]
        saved: list[Command] = [*closed, Save(number), *measured]
        if not ledger.waits_for(number):
            return [*saved, *(ledger.finish(self.model) if last else self._open(now))]
        if ledger.evaluation.where == "federated":
            return [*saved, *self._open(now)]
        if last:
            self.phase = "rating"
        commands = saved if last else [*saved, *self._open(now)]  # the evaluation overlaps the next round
        if self.coding is None or self.remote:
            return [*commands, self._rating(number)]
        return [self._rating(number), *commands]  # behind the Save it would bring the weights into the copy

    def _recorded(self, record: RoundRecord) -> RoundRecord:
        """The record of the round that closes, to which a method may add."""
        return record

    def _rating(self, number: int) -> Run:
        return Run("evaluate", {"weights": self.model}, ("rated", number), {"round": number})

    def _federated(self) -> Numbers:
        """The rating of all held-out rows, from those of the trainers' own."""
        ratings = {answer.slots.members[0]: answer.rating for answer in self._good()}
        return (
            federated_numbers(ratings, self.ledger.metrics)
            if self.adaptation is UNSET or self.round <= self.ledger.rounds
            else adapted_numbers(self.adaptation, ratings)
        )

    def _rated(self, number: int, numbers: Numbers) -> list[Command]:
        rated = self.ledger.rate(number, numbers)
        if not rated or number < self.ledger.rounds:
            return rated
        return [*rated, *self.ledger.finish(self.model)]

    def _first_trouble(self) -> str:
        return next((f"slot {slot}: {self.troubled[slot]}" for slot in sorted(self.troubled)), "")
