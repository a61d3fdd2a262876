"""The server of a star (protocol and ops: fog_learning.star.descriptor)."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import field

from fog_common.runtime.machine import (
    Cancel,
    Close,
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
    Woke,
)
from fog_common.runtime.slots import Slots
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.sections import Stragglers
from fog_learning.movement.eras import Eras
from fog_learning.rater.remote import RemoteRating, rated_remotely
from fog_learning.rounds.batching import UpdateBatches
from fog_learning.rounds.closing import Closing, stale_weight
from fog_learning.rounds.conduct import Conduct
from fog_learning.rounds.ledger import Ledger
from fog_learning.rounds.merging import few, take
from fog_learning.rounds.rating import federated_numbers, rated_numbers, weighted_mean
from fog_learning.star.averaging import averaging
from fog_learning.star.counted import Counted, summed
from fog_learning.star.messages import Branch, NoUpdate, Part, RoundCall, Update, branch_of
from fog_learning.star.settings import StarSettings
from fog_learning.star.trainers import Trainers

AHEAD: Final = 8
"""Rounds beyond the open one whose updates are kept."""


class Server(Machine):
    plan: StarSettings
    ledger: Ledger
    closing: Closing
    rules: Aggregation
    conduct: Conduct
    trainers: Trainers
    phase: Literal["starting", "idle", "open", "averaging", "rating"] = "starting"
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
    late: list[Update] = field(default_factory=list)
    """Late updates that wait to be added to the open or the next round."""
    mixed: list[Part] = field(default_factory=list)
    """Late updates in the open round's sum."""
    ahead: list[Update] = field(default_factory=list)
    """Updates of rounds that a lost server had opened; they count if the same weights are made again."""
    stale: int = 0
    """Rounds by which the oldest update in the open round's sum is late."""
    since: float = 0.0
    remote: RemoteRating | None = None
    eras: Eras | None = None
    """With moving rows."""

    @property
    def round(self) -> int:
        return self.ledger.round

    @property
    def stragglers(self) -> Stragglers:
        return self.closing.stragglers

    @rated_remotely
    def step(self, event: Event, now: float) -> list[Command]:
        if self.ledger.over:
            return []
        match event:
            case Started(roster):
                self._meet(roster)
                self.since = now
                return [Run("init", {}, ("init",), {"layers": ",".join(self.plan.layers)})]
            case Rewound(_, roster):  # the commands behind the Save were performed again, including the Cast
                self._meet(roster)
                return self._open(now) if self.phase == "idle" else self._close_if_ready(now)
            case Joined(peer) if peer.role == "trainer":
                if not self._admit(peer):
                    return []
                if self.phase == "idle":
                    return self._open(now)
                if self.phase == "open" and peer.task in self.trainers.called and peer.slot not in self.heard[self.round]:
                    self.troubled.pop(peer.slot, None)
                    return [Send(peer.task, self.trainers.call_for(peer.slot, self._call()), latest=True)]
                return [] if peer.task in self.trainers.called else self._close_if_ready(now)  # the round may need a substitute
            case Left(peer, False) if peer.role == "trainer":  # in order: Joined comes with its new instance
                self._give_up(peer.slot)
                return self._close_if_ready(now)
            case Delivered(sender, Update() | NoUpdate() as said) if not self._owns(sender, said.slots):
                return [Measure("updates", 1, "bad")]
            case Delivered(_, Update() as update):
                return self._hear(update, now)
            case Delivered(_, NoUpdate(number, slots, why)) if self.phase == "open" and number == self.round:
                self.troubled |= {slot: why for slot in slots if slot not in self.heard[number] and self.trainers.is_chosen(slot, number)}
                return [Measure("updates", 1, "troubled"), *self._close_if_ready(now)]
            case Woke():
                return [*self._take_ahead(now), *self._close_if_ready(now)]
            case Ran(("init",), refs):
                self.weights = refs["weights"]
                return [Save(0), *self._open(now)]
            case Ran(("mean", number), _, numbers):
                self.few = int(number) if numbers.get("median") else self.few
            case Ran(("weights", number), refs, numbers) if self.phase == "averaging" and number == self.round:
                self.few = int(number) if numbers.get("median") else self.few
                return self._closed(refs, now)
            case Ran(("rated", number), _, numbers):
                return self._rated(int(number), rated_numbers(numbers))
            case Ran(("added", _, index, *_)) if self.batches.ended(int(index)):
                return self._close_if_ready(now)
            case Failed(("added", _, index)):
                return self.batches.singly(int(index))
            case Failed(("added", number, index, slot), why):
                self.batches.ended(int(index))
                return self._not_added(int(number), int(index), int(slot), why, now)
            case Failed(("mean" | "weights", number)) if number == self.round and not self.mixed and not self._good():
                self.phase, self.sum = "open", None  # every update of the round was refused
                return [Cancel(("weights", number)), *self._close_if_ready(now)]
            case Failed((what, *_), why):
                return self.ledger.fail(f"{_OPS.get(str(what), str(what))} failed in round {self.round}: {self._first_trouble() or why}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.phase == "idle" or (self.phase == "open" and not self.trainers.live):
            return Waiting("trainers", 0, 1, (), self.since)
        if self.phase != "open":
            return None if self.remote is None else self.remote.waiting(self.ledger)
        who = tuple(task for task, slot in self.trainers.called.items() if not self._answered(slot))
        have = len(self.heard[self.round])
        if not have and not who:
            return Waiting("updates that fit the model", 0, 1, tuple(self.trainers.owners[slot] for slot in self.refused), self.closing.opened_at)
        until = self.closing.until(have, len(self.trainers.called))
        return Waiting("updates", have, have + len(who), who, self.closing.opened_at, until)

    def stop(self, why: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        return [*(self.ledger.skip_ratings() if self.remote else ()), *super().stop(why, roster, now)]

    def note(self) -> str:
        return "; ".join(part for part in (self.conduct.note(), few(self.rules, self.few), self.remote and self.remote.note) if part)

    def progress(self) -> int:
        return self.ledger.shown

    def figures(self) -> Numbers:
        return self.ledger.numbers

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
        self.heard[self.ledger.open()] = {}
        self.answers, self.troubled, self.refused, self.mixed, self.stale = [], {}, [], [], 0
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

    # -- updates come ------------------------------------------------------------------

    def _owns(self, sender: str, slots: Slots) -> bool:
        """Whether the sender speaks for its own slot, and takes part. The last message of a trainer that has just left is accepted."""
        return len(slots) == 1 and self.trainers.owners.get(slots.members[0]) == sender and not self.conduct.is_out(sender)

    def _hear(self, update: Update, now: float) -> list[Command]:
        number = update.round
        if number > self.round:
            return self._keep_ahead(update)
        if number not in self.heard or not self.trainers.is_chosen(update.slots.members[0], number):  # too old, or called by a lost server
            return [Measure("updates", 1, "late")]
        if number == self.round and update.branch != self.branch:  # made from weights that a server before us had, and lost
            return [Measure("updates", 1, "late")]
        heard, (slot,) = self.heard[number], update.slots
        if slot in heard:
            return [Measure("updates", 1, "repeated")]
        if self.eras is not None and not self.eras.allows(slot, update.era, number):
            return [Measure("updates", 1, "late")]
        idle = self.eras is not None and not update.examples and update.weights is None
        trains = number <= self.ledger.rounds and not idle
        if trains and (
            why := "it has no weights" if update.weights is None else self.conduct.overstated(self.trainers.owners[slot], update.examples)
        ):
            return [Measure("updates", 1, "bad"), *self._refuse(slot, why, number, now)]
        heard[slot] = True
        if number < self.round or self.phase != "open":
            self.closing.arrived(now, self.round - number)
            if self.stragglers.late == "accept" and update.weights is not None:
                self.late.append(update)
            return [Measure("updates", 1, "late")]
        self.closing.arrived(now)
        self.trainers.arrived(update, now - self.closing.opened_at)
        self.troubled.pop(slot, None)
        if self.eras is not None:
            self.eras.hear(slot, number, update.used)
        kept = None if self.rules.streams else update.weights
        self.answers.append(Counted(update.slots, update.examples, update.numbers, update.rating, weights=kept))
        adding: list[Command] = []
        if update.weights is not None and trains:
            adding = [*self._add_late(), *self.batches.add(self._add(update, update.examples, len(self.answers) - 1), len(self.trainers.called))]
        return [*adding, *self._close_if_ready(now)]

    def _keep_ahead(self, update: Update) -> list[Command]:
        others = [other for other in self.ahead if (other.round, other.slots) != (update.round, update.slots)]
        if update.round > self.round + AHEAD:
            return [Measure("updates", 1, "late")]
        self.ahead = [*others, update]
        return []

    def _take_ahead(self, now: float) -> list[Command]:
        """Take the waiting updates of this round, in a later step than the one that opens it: that step's Save holds no sum."""
        if self.phase != "open":
            return []
        ready = [update for update in self.ahead if update.round <= self.round]
        self.ahead = [update for update in self.ahead if update.round > self.round]
        return [command for update in ready for command in self._hear(update, now)]

    def _add(self, update: Update, n: float, index: int) -> Run:
        """index: of the answer; -s for an update that is s rounds late."""
        assert self.weights is not None
        assert update.weights is not None
        self.sum = Handle(f"sum{self.round}")
        return take(self.rules, (update.weights, n), self.weights, self.sum, ("added", self.round, index, update.slots.members[0]))

    def _add_late(self) -> list[Command]:
        """Add late updates after the round's first own update: until then `sum` must be empty, for the Save."""
        late, self.late = [update for update in self.late if self.round - update.round <= self.stragglers.late_rounds], []
        self.stale = max([self.stale, *(self.round - update.round for update in late)])
        self.mixed += [(update.round, update.slots.members, update.branch) for update in late]
        ages = [self.round - update.round for update in late]
        return [self._add(each, stale_weight(each.examples, age, self.stragglers.staleness), -age) for each, age in zip(late, ages, strict=True)]

    def _not_added(self, number: int, index: int, slot: int, why: str, now: float) -> list[Command]:
        if number == self.round and index < 0:
            self.mixed = [part for part in self.mixed if part[:2] != (number + index, (slot,))]
        elif number == self.round:
            self.answers[index].why, self.answers[index].weights = why, None
            self.heard[number].pop(slot, None)
        return [Measure("updates", 1, "bad"), *self._refuse(slot, why, number if index >= 0 else number + index, now)]

    def _refuse(self, slot: int, why: str, number: int, now: float) -> list[Command]:
        """Count a refused update of round `number`; after too many of them the round waits no more for this node, nor does any later one."""
        if self.conduct.refuse(self.trainers.owners[slot], why):
            self.trainers.lose(slot)
        if number == self.round:
            self.troubled[slot] = f"its update was refused: {why}"
            self.refused.append(slot)
        return self._close_if_ready(now)

    # -- a round closes ----------------------------------------------------------------

    def _answered(self, slot: int) -> bool:
        return slot in self.heard[self.round] or slot in self.troubled

    def _close_if_ready(self, now: float) -> list[Command]:
        if self.phase != "open":
            return []
        have, live = len(self.heard[self.round]), len(self.trainers.called)
        complete = have + len(self.troubled) >= live and all(self._answered(slot) for slot in self.trainers.called.values())
        if self.closing.offer(now, have, live, complete) != "open":
            return self.batches.flush() if self.batches.busy else self._close(now)
        if complete and not have and (calls := self.trainers.widen(self._call())):
            return [*calls, *self._alarm()]
        if complete and not have and any(slot not in self.refused for slot in self.trainers.called.values()):
            return self.ledger.fail(f"no trainer can go on in round {self.round}: {self._first_trouble()}")
        return self._alarm()

    def _close(self, now: float) -> list[Command]:
        self.closing.close()
        if self.round > self.ledger.rounds:
            return self._rated(self.ledger.rounds, self._federated())
        self.phase = "averaging"
        assert self.weights is not None
        if self.eras is not None and not any(answer.examples for answer in self._good()):
            return self._closed({"weights": self.weights, **self.moments}, now)
        return averaging(self.plan, self.rules, self.round, self._good(), self.sum, self.weights, self.moments)

    def _good(self) -> list[Counted]:
        """The answers that count, by slot: no result depends on the order in which they came."""
        return sorted((answer for answer in self.answers if not answer.why), key=lambda answer: answer.slots.members)

    def _closed(self, refs: dict[str, Ref], now: float) -> list[Command]:
        """The new weights are ready: close the round, save, open the next or finish."""
        self.weights = refs["weights"]
        self.moments = {name: refs[name] for name in ("m", "v") if name in refs}
        self.sum, good = None, self._good()
        self.trainers.note(answer.slots.members[0] for answer in good)
        for answer in good:
            answer.weights = None
        self.branch = branch_of(self.branch, [*self.mixed, *((self.round, answer.slots.members, self.branch) for answer in good)])
        loss = weighted_mean([(answer.examples, answer.numbers.get("loss")) for answer in good])
        slots = Slots.of(*(slot for answer in good for slot in answer.slots), *(slot for _, late, _ in self.mixed for slot in late))
        numbers = {"loss": loss, **summed(good if self.eras else [])}
        record = RoundRecord(
            self.round, now, len(good), sum(answer.examples for answer in good), numbers, slots.bits(), self.trainers.unchosen(slots)
        )
        number, last, ledger = self.round, self.ledger.last, self.ledger
        if self.eras is not None:
            self.eras.close(number, self.trainers.owners)
        # federated: the trainers of this round rated the weights of the one before
        before = [] if self.remote else [command for command in ledger.rate(number - 1, self._federated()) if isinstance(command, Close)]
        closed = [*before, *ledger.close(record, rate=ledger.rates(number), weights=self.weights)]
        measured = [Measure("loss", record.numbers["loss"]), Measure("staleness_rounds", float(self.stale))]
        saved: list[Command] = [*closed, Save(number), *measured]
        if not ledger.waits_for(number):
            return [*saved, *(ledger.finish(self.weights) if last else self._open(now))]
        if ledger.evaluation.where == "federated":
            return [*saved, *self._open(now)]
        rating = Run("evaluate", {"weights": self.weights}, ("rated", number), {"round": number})
        if last:
            self.phase = "rating"
            return [*saved, rating]
        return [*saved, *self._open(now), rating]  # the evaluation overlaps the next round

    def _federated(self) -> Numbers:
        """The rating of all held-out rows, from those of the trainers' own."""
        return federated_numbers({answer.slots.members[0]: answer.rating for answer in self._good()})

    def _rated(self, number: int, numbers: Numbers) -> list[Command]:
        rated = self.ledger.rate(number, numbers)
        if not rated or number < self.ledger.rounds:
            return rated
        assert self.weights is not None
        return [*rated, *self.ledger.finish(self.weights)]

    def _first_trouble(self) -> str:
        return next((f"slot {slot}: {self.troubled[slot]}" for slot in sorted(self.troubled)), "")


_OPS = {"init": "making the first weights", "weights": "averaging", "mean": "averaging", "rated": "the evaluation"}
