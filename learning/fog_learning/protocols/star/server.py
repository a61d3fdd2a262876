"""The server of a star: it opens a round, takes its updates and closes it (protocol and ops: fog_learning.protocols.star.descriptor)."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Blob,
    Cancel,
    Close,
    Command,
    Delivered,
    Event,
    Failed,
    Handle,
    Joined,
    Left,
    Measure,
    Numbers,
    Peer,
    Ran,
    Ref,
    Rewound,
    RoundRecord,
    Run,
    Save,
    Started,
    Waiting,
    WakeAt,
    Woke,
)
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation_sums import rated_numbers
from fog_learning.core.round_log import Ledger
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.sections import Adaptation, Stragglers
from fog_learning.protocols.evaluator.remote import RemoteEvaluation, evaluated_remotely
from fog_learning.protocols.rounds.adapted_metrics import adapted_numbers
from fog_learning.protocols.rounds.contributions import Valuation
from fog_learning.protocols.rounds.first_weights import FirstWeightsRequest, asks_first_weights
from fog_learning.protocols.rounds.hooks import RoundHooks
from fog_learning.protocols.rounds.local_steps import StepChooser, pace_numbers
from fog_learning.protocols.rounds.quorum_and_deadline import Closing, stale_weight
from fog_learning.protocols.rounds.strikes import Strikes
from fog_learning.protocols.rounds.train_metrics import mean_metrics, measure_loss
from fog_learning.protocols.secure.channel import TOO_FEW, Abandoned, Broken, Opened
from fog_learning.protocols.star.messages import AnyUpdate, Branch, NoUpdate, RoundCall, Update, branch_of, stamp_of
from fog_learning.protocols.star.participants import Trainers
from fog_learning.protocols.star.server_channel import CHANNEL_OPS, Recall, ServerEvent, ServerWithChannel
from fog_learning.protocols.star.tally import Counted, Tally
from fog_learning.strategies.commands import ServerStrategy, few

AHEAD: Final = 8
"""Rounds beyond the open one whose updates are kept."""


class Server(ServerWithChannel):
    """Runs the rounds of a star: it calls the trainers, decides which updates count, and makes the next weights of them.

    A round is `open` until `closing` lets it end, and `averaging` until its weights are ready. Then the server writes a checkpoint and opens the
    next round, or is `idle` while it has no trainer. How models and updates travel is left to its `channel`, and optional features to its `hooks`.
    """

    plan: StarSettings
    ledger: Ledger
    closing: Closing
    rules: Aggregation
    strikes: Strikes = field(name="conduct")
    trainers: Trainers
    phase: Literal["starting", "idle", "open", "averaging", "rating", "stopping"] = "starting"
    weights: Ref | None = None
    branch: Branch = ""
    """Branch of the weights."""
    moments: dict[str, Ref] = field(default_factory=dict)
    """The state of `strategy`."""
    tally: Tally = field(default_factory=Tally)
    heard: dict[int, dict[int, bool]] = field(default_factory=dict)
    """round -> slots whose update came, for the open round and the few before it."""
    few: int = 0
    """The last round that had too few updates for the job's rule."""
    late: list[AnyUpdate] = field(default_factory=list)
    """Late updates that wait to be added to the open or the next round. With `late: drop`, only while their round may reopen."""
    ahead: list[Update] = field(default_factory=list)
    """Updates of rounds that a lost server had opened; they count if the same weights are made again."""
    since: float = 0.0
    remote: RemoteEvaluation | None = None
    adaptation: Adaptation | UnsetType = UNSET
    learner: bool | UnsetType = UNSET
    """Training need not report a loss: a Learner chooses its metrics, and differential privacy withholds them."""
    first_weights: FirstWeightsRequest | UnsetType = UNSET
    custom_strategy: bool | UnsetType = UNSET
    """The job has the section `strategy`."""
    pace: StepChooser | UnsetType = UNSET
    valuation: Valuation | UnsetType = UNSET

    @property
    def strategy(self) -> ServerStrategy | None:
        if self.custom_strategy:
            return ServerStrategy(None, self.moments)
        return None if self.plan.server_optimizer == "none" else ServerStrategy(self.plan, self.moments)

    @property
    def hooks(self) -> RoundHooks:
        return RoundHooks(self.pace, self.valuation)

    @property
    def round(self) -> int:
        return self.ledger.round

    @property
    def stragglers(self) -> Stragglers:
        return self.closing.stragglers

    @property
    def model(self) -> Ref:
        """The weights that are evaluated, and are the result. Trainers can evaluate only what they have received."""
        assert self.weights is not None
        return self.channel.as_received(self.weights) if self.ledger.evaluation.where == "federated" else self.weights

    # -- events ------------------------------------------------------------------------

    @asks_first_weights
    @evaluated_remotely
    def step(self, event: Event, now: float) -> list[Command]:
        if self.ledger.over:
            return []
        like = self.weights if self.round <= self.ledger.rounds else None
        commands, events = self.channel.receive(event, self.trainers.live, like, now)
        for each in events:
            commands += self._step(each, now)
        return commands

    def _step(self, event: ServerEvent, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._meet(roster)
                self.since = now
                return [self.channel.first(("init",), ",".join(self.plan.layers))]
            case Rewound(label, roster):  # the commands behind the Save were performed again, including the Cast
                before, self.tally.interrupted = set(self.trainers.live), {}
                self._meet(roster)
                restoring = self._restore(label)
                calls = [call for task in self.trainers.live if task not in before for call in self._recall(task)]
                return [*restoring, *calls, *(self._open(now) if self.phase == "idle" else self._close_if_ready(now))]
            case Joined(peer) if peer.role == "trainer":
                return self._joined(peer, now)
            case Left(peer, False) if peer.role == "trainer":  # in order: Joined comes with its new instance
                return self._left(peer, now)
            case Delivered(sender, Update() | NoUpdate() as said) if not self._owns(sender, said.slots):
                return [Measure("updates", 1, "bad")]
            case Delivered(_, Update() as update):
                return self._hear(update, now)
            case Delivered(_, NoUpdate(number, slots, why)) if self.phase == "open" and number == self.round:
                self.tally.troubled |= {slot: why for slot in slots if slot not in self.heard[number] and self.trainers.is_chosen(slot, number)}
                return [Measure("updates", 1, "troubled"), *self._close_if_ready(now)]
            case Recall(task):
                return self._recall(task)
            case Opened():
                return self._collected(event, now)
            case Abandoned(dropped):
                return self._call_again(dropped, now)
            case Broken(why):
                return self.ledger.fail(f"secure aggregation failed in round {self.round}: {why}")
            case Woke():
                return [*self._take_ahead(now), *self._close_if_ready(now)]
            case Ran(("init",), refs, numbers):
                self.weights = self.channel.begin(refs, numbers)
                return [Save(0), *self._open(now)]
            case Ran(("granted", number), _, numbers) if self.phase == "open" and number == self.round and self.trainers.asking:
                return [*self.trainers.granted(self._call(), self.channel, numbers), *self._close_if_ready(now)]
            case Ran(("valued", _), _, numbers):
                self.hooks.ran(numbers)
            case Ran(("mean", number), _, numbers):
                self.few = int(number) if numbers.get("median") else self.few
                if self.custom_strategy and self.strategy and self.phase == "averaging" and number == self.round:
                    return [self._custom_step(self.strategy, numbers.get("n"))]
            case Ran(("weights", number), refs, numbers) if self.phase == "averaging" and number == self.round:
                self.few = int(number) if numbers.get("median") else self.few
                return self._averaged(refs, now)
            case Ran((what, *_)) if what in CHANNEL_OPS:
                if (weights := self.channel.ran(event)) is not None:
                    self.weights = weights
                    return self._closed(now)
                return self.ledger.finish(self.model) if self.phase == "stopping" else []
            case Ran(("rated", number), _, numbers):
                return self._evaluated(int(number), rated_numbers(numbers))
            case Ran(("added", _, index, *_)) if self.tally.batches.ended(int(index)):
                return self._close_if_ready(now)
            case Failed(("added", _, index)):
                return self.tally.batches.singly(int(index))
            case Failed(("added", number, index, slot), why):
                self.tally.batches.ended(int(index))
                return self._not_added(int(number), int(index), int(slot), why, now)
            case Failed(("mean" | "weights", number)) if number == self.round and not self.tally.mixed and not self.tally.good():
                return self._reopen(now)
            case Failed(("weights", _), why) if self.custom_strategy:
                return self.ledger.fail(f"round {self.round}: {why}")
            case Failed((what, *_), why):
                return self.ledger.fail(f"{_OPS.get(str(what), str(what))} failed in round {self.round}: {self.tally.first_trouble or why}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.first_weights:
            return self.first_weights.waiting()
        if self._has_too_few() and self._all_answered():
            who = tuple(task for slot, task in self.trainers.owners.items() if slot not in self.heard[self.round])
            return Waiting(TOO_FEW, len(self.tally.answers), self.channel.min_updates, who, self.closing.opened_at)
        if self.phase == "idle" or (self.phase == "open" and not self.trainers.live):
            return Waiting("trainers that are not held out" if self.trainers.newcomers else "trainers", 0, 1, (), self.since)
        if self.phase != "open":
            return self.channel.waiting() or (None if self.remote is None else self.remote.waiting(self.ledger))
        if self.trainers.asking:
            return Waiting("a grant of the link", since=self.closing.opened_at)
        who = tuple(task for task, slot in self.trainers.called.items() if not self._answered(slot))
        have = len(self.heard[self.round])
        if not have and not who:
            return Waiting(
                "updates that fit the model", 0, 1, tuple(self.trainers.owners[slot] for slot in self.tally.refused), self.closing.opened_at
            )
        until = self.closing.until(have, len(self.trainers.called) + len(self.trainers.left_out))
        return Waiting("updates", have, have + len(who), who, self.closing.opened_at, until)

    def stop(self, why: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        skipped = self.ledger.skip_ratings() if self.remote else []
        if not self.channel.rebuilds:
            return [*skipped, *super().stop(why, roster, now)]
        self.phase, self.ledger.over = "stopping", False
        return [*skipped, *(self._rebuild() or self.ledger.finish(self.model))]

    def copied(self) -> Self | None:
        """The replica has no models if the channel can rebuild them. Only the job's last weights stay."""
        if (replica := super().copied()) is None:
            return None
        weights = self.model if self.ledger.record(self.ledger.rounds) else None
        return replace(replica, weights=weights, moments=self.moments if self.custom_strategy else {})

    def _rebuild(self) -> list[Command]:
        self.weights, rebuilding = self.channel.rebuild(self.weights, ",".join(self.plan.layers))
        return rebuilding

    @property
    def _evaluates_before_saving(self) -> bool:
        """Behind the Save, the op would bring the weights into a replica that has none. A restart must then run it anew."""
        return self.channel.rebuilds and self.remote is None

    def _restore(self, label: int) -> list[Command]:
        evaluates = self._evaluates_before_saving and self.ledger.rates_here(label) and self.ledger.waits_for(label)
        return [*self._rebuild(), *([self._evaluation(label)] if evaluates else [])]

    def note(self) -> str:
        live = self.trainers.live
        resting = self.trainers.resting.note(live, self.strikes.nodes, self.stragglers, self._may_accept_late)
        parts = (self.strikes.note(), self.channel.note(live.values()), few(self.rules, self.few), self.remote and self.remote.note, resting)
        return "; ".join(part for part in parts if part)

    @property
    def _may_accept_late(self) -> bool:
        """Whether the job's checks would allow `late: accept`."""
        return type(self) is Server and self.rules.streams and self.hooks.steps is UNSET and self.channel.takes_late_updates

    def progress(self) -> int:
        return self.ledger.shown

    # -- trainers come and go ----------------------------------------------------------

    def _meet(self, roster: tuple[Peer, ...]) -> None:
        live = [peer for peer in roster if peer.role == "trainer"]
        for slot in self.trainers.owners.keys() - {peer.slot for peer in live}:
            self._give_up(slot)
        self.trainers.live = {}
        self.hooks.meet(live)
        for peer in live:
            self._admit(peer)

    def _joined(self, peer: Peer, now: float) -> list[Command]:
        self.trainers.resting.joined(peer)
        if not self._admit(peer):
            return []
        if self.phase == "idle":
            return self._open(now)
        if peer.task not in self.trainers.called:
            return self._close_if_ready(now)  # the round may need a substitute
        if self.phase != "open" or peer.slot in self.heard[self.round]:
            return []
        had_trouble = self.tally.troubled.pop(peer.slot, None) is not None
        return [self._call_one(peer.task, peer.slot)] if had_trouble or not self._goes_on(peer) else []

    def _left(self, peer: Peer, now: float) -> list[Command]:
        if self.phase == "open" and peer.task in self.trainers.called and not self._answered(peer.slot):
            self.trainers.resting.miss(peer.task, now, self.stragglers.max_lateness)
            self.tally.interrupted[peer.task] = (peer.since, peer.incarnation)
        self.trainers.resting.left(peer)
        self._give_up(peer.slot)
        return self._close_if_ready(now)

    def _give_up(self, slot: int) -> None:
        self._forget_held(slot)
        self.trainers.lose(slot)

    def _goes_on(self, peer: Peer) -> bool:
        """Whether a trainer that has returned still works on its call. A second call would send the model again.

        One that holds its update back may have reported it while it did not count as live.
        """
        return not self.channel.holds_back and self.tally.interrupted.pop(peer.task, None) == (peer.since, peer.incarnation)

    def _admit(self, peer: Peer) -> bool:
        """Let a trainer take part, unless its node is out of the job."""
        self._forget_held(peer.slot)
        self.trainers.owners[peer.slot] = peer.task
        if admitted := self.strikes.meet(peer):
            self.trainers.admit(peer, self.round)
            self.channel.meet(peer)
        else:
            self.trainers.lose(peer.slot)
        return admitted

    # -- a round opens -----------------------------------------------------------------

    def _open(self, now: float) -> list[Command]:
        """Open the next round (the one after the last only evaluates the result), or wait for trainers."""
        self.since = now
        if not self.trainers.live:
            self.phase = "idle"
            return []
        self.phase = "open"
        self.ledger.open()
        self.tally = Tally()
        self.heard[self.round] = {}
        kept = self.stragglers.late_rounds if self.stragglers.late == "accept" else 1
        self.heard = {number: slots for number, slots in self.heard.items() if number >= self.round - kept}
        self.trainers.resting.open(self.round, now)
        calls = self.trainers.open(self._call(), self.channel, self.round - kept)
        self.closing.open(now, len(self.trainers.live), len(self.trainers.called))
        return [*calls, *self._alarm()]

    def _call(self) -> RoundCall:
        assert self.weights is not None
        rate = self.ledger.evaluation.where == "federated" and self.ledger.rates(self.round - 1)
        return RoundCall(self.round, self.weights, train=self.round <= self.ledger.rounds, rate=rate, branch=self.branch, steps=self.hooks.steps)

    def _call_one(self, task: str, slot: int) -> Command:
        return self.channel.call(task, slot, self.trainers.call_for(slot, self._call()))

    def _recall(self, task: str) -> list[Command]:
        """Let the channel call a trainer again that has no usable call of the open round."""
        slot = self.trainers.called.get(task)
        if self.phase != "open" or slot is None or self._answered(slot):
            return []
        return self.channel.recall(task, slot, self.trainers.call_for(slot, self._call()))

    def _alarm(self) -> list[Command]:
        times = [at for at in self.closing.wakes_at() if at is not None]
        if any(update.round <= self.round for update in self.ahead):
            times.append(self.closing.opened_at)  # at once, for `_take_ahead`
        return [WakeAt(min(times))] if times else []

    # -- updates come ------------------------------------------------------------------

    def _owns(self, sender: str, slots: Slots) -> bool:
        """Whether the sender speaks for its own slot, and takes part. The last message of a trainer that has just left is accepted."""
        return len(slots) == 1 and self.trainers.owners.get(slots.members[0]) == sender and not self.strikes.is_out(sender)

    def _hear(self, update: Update, now: float) -> list[Command]:
        task, is_late = self.trainers.owners[update.slots.members[0]], update.round < self.round or self.phase != "open"
        if self.channel.holds_back and task not in self.trainers.live:
            return [Measure("updates", 1, "late")]
        if (
            self.channel.holds_back and self._trains(update) and (reason := self._fault_of(update))
        ):  # its number of examples is all that can be checked
            return [Measure("updates", 1, "bad"), *self._refuse(update.slots.members[0], reason, update.round, now)]
        was_expected = is_late and self.trainers.resting.arrived_late(task, update.round, now)
        return [*self._take(update, now), *(self._close_if_ready(now) if was_expected else ())]

    def _take(self, update: Update, now: float) -> list[Command]:
        number, slot = update.round, update.slots.members[0]
        self.channel.hear(slot, stamp_of(update))
        if number > self.round:
            return self._keep_ahead(update)
        if number not in self.heard or not self.trainers.is_chosen(slot, number):  # too old, or called by a lost server
            return [Measure("updates", 1, "late")]
        if number == self.round and not self.channel.is_current(update, self.branch, self.phase == "open"):  # made from a lost server's weights
            return [Measure("updates", 1, "late"), *self._recall(self.trainers.owners[slot])]
        heard = self.heard[number]
        if slot in heard:
            return [Measure("updates", 1, "repeated")]
        if self.trainers.garbles(slot, number, self.round):
            if number == self.round:
                self.tally.troubled[slot] = "its update was garbled on the link"
            return [Measure("updates", 1, "troubled"), *self._close_if_ready(now)]
        if self._is_void(update):
            return [Measure("updates", 1, "late")]
        trains = self._trains(update)
        if trains and (why := self._fault_of(update)):
            return [Measure("updates", 1, "bad"), *self._refuse(slot, why, number, now)]
        heard[slot] = True
        if number < self.round or self.phase != "open":
            self.closing.arrived(now, self.round - number)
            may_reopen = self.phase == "averaging" and number == self.round
            if (self.stragglers.late == "accept" or may_reopen) and update.weights is not None:
                self.late.append(update)
            return [Measure("updates", 1, "late")]
        self.closing.arrived(now)
        self._arrived(update, now - self.closing.opened_at)
        self.tally.troubled.pop(slot, None)
        self.tally.answers.append(Counted(update.slots, update.examples, update.numbers, update.rating))
        adding: list[Command] = []
        if update.weights is not None and trains:
            adding = [
                *self._add_late(),
                *self.tally.batches.add(self._add(update, update.examples, len(self.tally.answers) - 1), len(self.trainers.called)),
            ]
        return [*adding, *self._close_if_ready(now)]

    def _fault_of(self, update: Update) -> str | None:
        """The reason to refuse the update of a training without looking at its weights."""
        if update.weights is None and not self.channel.holds_back:
            return "it has no weights"
        return self.strikes.overstated(self.trainers.owners[update.slots.members[0]], update.examples)

    def _is_void(self, update: Update) -> bool:
        """Whether a method has a reason of its own to drop the update as late."""
        return False

    def _trains(self, update: Update) -> bool:
        """Whether the update must bring weights."""
        return update.round <= self.ledger.rounds

    def _arrived(self, update: Update, seconds: float) -> None:
        """An update counts in the open round, so long after its opening."""
        self.trainers.arrived(update, seconds)
        if isinstance(update.weights, Blob):
            self.hooks.note_size(update.weights.size)
        self.channel.arrived(update.slots.members[0], seconds, update.weights, update.numbers)

    def _keep_ahead(self, update: Update) -> list[Command]:
        others = [other for other in self.ahead if (other.round, other.slots) != (update.round, update.slots)]
        if update.round > self.round + AHEAD or self.channel.repeats_updates:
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
        self.tally.sum = Handle(f"sum{self.round}")
        slot, into = update.slots.members[0], self.tally.sum if self.rules.streams else Handle(f"update{self.round}-{index}")
        if (stamp := stamp_of(update)) is not None:
            self.tally.stamps[slot, update.round] = stamp
        tag = ("added", self.round, index, slot)
        run, model = self.channel.take(self.rules, (update.weights, n), self.weights, into, tag, self.channel.base_of(update))
        if index >= 0:
            self.tally.answers[index].weights = model
        return run

    def _add_late(self) -> list[Command]:
        """Add late updates after the round's first own update: until then `sum` must be empty, for the Save."""
        late, self.late = [update for update in self.late if self.round - update.round <= self.stragglers.late_rounds], []
        self.tally.stale = max([self.tally.stale, *(self.round - update.round for update in late)])
        self.tally.mixed += [(update.round, update.slots.members, update.branch) for update in late]
        ages = [self.round - update.round for update in late]
        return [self._add(each, stale_weight(each.examples, age, self.stragglers.staleness), -age) for each, age in zip(late, ages, strict=True)]

    def _not_added(self, number: int, index: int, slot: int, why: str, now: float) -> list[Command]:
        if number == self.round and index < 0:
            self.tally.mixed = [part for part in self.tally.mixed if part[:2] != (number + index, (slot,))]
        elif number == self.round:
            self.tally.answers[index].why, self.tally.answers[index].weights = why, None
            self.heard[number].pop(slot, None)
        return [Measure("updates", 1, "bad"), *self._refuse(slot, why, number if index >= 0 else number + index, now)]

    def _refuse(self, slot: int, why: str, number: int, now: float) -> list[Command]:
        """Count a refused update of round `number`; after too many of them the round waits no more for this node, nor does any later one."""
        if self.strikes.refuse(self.trainers.owners[slot], why):
            self.trainers.lose(slot)
        if number == self.round:
            self.tally.troubled[slot] = f"its update was refused: {why}"
            self.tally.refused.append(slot)
        return self._close_if_ready(now)

    # -- a round closes ----------------------------------------------------------------

    def _answered(self, slot: int) -> bool:
        return slot in self.heard[self.round] or slot in self.tally.troubled

    def _all_answered(self) -> bool:
        return all(self._answered(slot) for slot in self.trainers.called.values())

    def _close_if_ready(self, now: float) -> list[Command]:
        if self.phase != "open" or self.trainers.asking:
            return []
        if self._has_too_few():
            return self._call_more() if self._all_answered() else []
        have, live = len(self.heard[self.round]), len(self.trainers.called)
        complete = have + len(self.tally.troubled) >= live and self._all_answered()
        stuck = complete and not have and any(slot not in self.tally.refused for slot in self.trainers.called.values())
        members = live + len(self.trainers.left_out)  # a rest does not lower the quorum
        if complete and 0 < have < self.closing.required(members) and (calls := self.trainers.wake(self._call(), self.channel)):
            return [*calls, *self._alarm()]
        waits_for_none = complete and not self._expects_late(have, members)
        if self.closing.offer(now, have, members, waits_for_none) != "open" or (complete and self.trainers.in_vain(stuck)):
            return self.tally.batches.flush() if self.tally.batches.busy else self._close(now)
        if complete and not have and (calls := self.trainers.widen(self._call(), self.channel)):
            return [*calls, *self._alarm()]
        if stuck:
            return self.ledger.fail(f"no trainer can continue in round {self.round}: {self.tally.first_trouble}")
        return self._alarm()

    def _expects_late(self, have: int, members: int) -> bool:
        """Whether the round waits until its deadline for an update of an earlier one, which quicker rounds would make too old."""
        has_deadline = self.stragglers.deadline_s is not None or self.closing.enough(have, members)
        return has_deadline and self.trainers.resting.expects(self.trainers.live, self.round + 1 - self.stragglers.max_lateness)

    def _close(self, now: float) -> list[Command]:
        self.closing.close()
        trains = self.round <= self.ledger.rounds
        ready = ((self.trainers.owners[answer.slot], answer.slot, answer.examples if trains else 0) for answer in self.tally.answers)
        if requests := self.channel.collect(self.round, ready, now):
            self.phase = "averaging"
            return requests
        if not trains:
            return self._evaluated(self.ledger.rounds, self._federated())
        self.phase = "averaging"
        assert self.weights is not None
        if self._is_empty():
            return self._averaged({"weights": self.weights, **self.moments}, now)
        updates = [(each.weights, {each.slot: each.examples}) for each in self.tally.good() if each.weights is not None]
        return [*self.hooks.before_merge(self.round, self.weights, updates), *self._merging()]

    def _reopen(self, now: float) -> list[Command]:
        """Every update of the closing round was refused, so those that have arrived since are not late after all."""
        self.phase, self.tally.sum, self.heard[self.round] = "open", None, {}
        since = [update for update in self.late if update.round == self.round]
        self.late = [update for update in self.late if update.round != self.round]
        return [Cancel(("weights", self.round)), *(command for update in since for command in self._hear(update, now)), *self._close_if_ready(now)]

    def _is_empty(self) -> bool:
        """Whether the round closes with the weights that it began with."""
        return not self.tally.good() and not self.tally.mixed and self.trainers.in_vain(stuck=False)

    def _merging(self) -> list[Command]:
        """The ops that make the next weights; the last has the tag ("weights", round)."""
        if self.strategy is None:
            return [self._mean()]
        mean, step = self._mean_and_step(self.strategy)
        return [mean] if self.custom_strategy else [mean, step]

    def _custom_step(self, strategy: ServerStrategy, examples: float | None) -> Run:
        """A user's strategy runs only after the mean has ended, when it is known which updates were refused."""
        _, step = self._mean_and_step(strategy, examples)
        return step

    def _mean(self) -> Run:
        assert self.weights is not None
        models = [(answer.weights, answer.examples) for answer in self.tally.good() if answer.weights is not None]
        return self.channel.merge(self.rules, models, self.weights, self.tally.sum, ("weights", self.round), self.round)

    def _mean_and_step(self, strategy: ServerStrategy, examples: float | None = None) -> list[Run]:
        assert self.weights is not None
        examples = examples or sum(answer.examples for answer in self.tally.good())
        return strategy.after(self._mean(), self.weights, self.round, self.tally.slots(), examples)

    def _averaged(self, refs: dict[str, Ref], now: float) -> list[Command]:
        self.weights = refs["weights"]
        self.moments = {name: ref for name, ref in refs.items() if name != "weights"} if self.strategy else {}
        missed = [slot for slot in self.trainers.called.values() if not self._answered(slot)]
        measures = self.channel.adapt(self.round, self.tally.loss(), self.trainers.live.values(), missed)
        return [*(self.channel.publish(self.weights, self.round) or self._closed(now)), *measures]

    def _closed(self, now: float) -> list[Command]:
        """The new weights are ready: close the round, save, open the next or finish."""
        if self.stragglers.late != "accept":
            self.late = []
        self.tally.sum = None
        record = self._count_round(now)
        number, last, ledger = self.round, self.ledger.last, self.ledger
        # federated: the trainers of this round evaluated the weights of the one before
        before = [] if self.remote else [command for command in ledger.rate(number - 1, self._federated()) if isinstance(command, Close)]
        closed = [*before, *ledger.close(self._recorded(record), rate=ledger.rates(number), weights=self.model)]
        measured = [*measure_loss(record.numbers), Measure("staleness_rounds", float(self.tally.stale))]
        saved: list[Command] = [*closed, Save(number), *measured]
        if not ledger.waits_for(number):
            return [*saved, *(ledger.finish(self.model) if last else self._open(now))]
        if ledger.evaluation.where == "federated":
            return [*saved, *self._open(now)]
        if last:
            self.phase = "rating"
        commands = saved if last else [*saved, *self._open(now)]  # the evaluation overlaps the next round
        return [self._evaluation(number), *commands] if self._evaluates_before_saving else [*commands, self._evaluation(number)]

    def _count_round(self, now: float) -> RoundRecord:
        """Tell the sampler, the channel and the hooks which updates have counted, and return the round's record."""
        good = self.tally.good()
        self.trainers.note(answer.slot for answer in good)
        self._record_attendance({answer.slot for answer in good}, now)
        for answer in good:
            answer.weights = None
        parts = [*self.tally.mixed, *((self.round, answer.slots.members, self.branch) for answer in good)]
        self.branch = branch_of(self.branch, parts)
        self.channel.close(self.round, ((slot, made, self.tally.stamps.get((slot, made))) for made, (slot,), _ in parts))
        reports = [(answer.examples, answer.numbers) for answer in good]
        trained = mean_metrics(reports) if self.learner else {"loss": self.tally.loss()}
        numbers = trained | self.channel.numbers | self.hooks.close(trained | pace_numbers(reports), now - self.closing.opened_at, now, len(good))
        if self.hooks.steps is not UNSET:  # a round that is closed again may choose other steps
            self.branch = branch_of(f"{self.branch}/{self.hooks.steps}", ())
        if not good and self.trainers.in_vain(stuck=False):
            numbers.pop("loss", None)
        slots, examples = Slots.of(*self.tally.slots()), sum(answer.examples for answer in good)
        return RoundRecord(self.round, now, len(good), examples, numbers, slots.bits(), self.trainers.unchosen(slots))

    def _record_attendance(self, counted: set[int], now: float) -> None:
        """counted: the slots whose updates of the closing round are in its model."""
        resting = self.trainers.resting
        for task, slot in self.trainers.called.items():
            if slot not in counted and slot not in self.tally.troubled:
                resting.miss(task, now, self.stragglers.max_lateness)
        for slot in counted:
            resting.forget(self.trainers.owners[slot])
        for _, (slot,), _ in self.tally.mixed:
            resting.counted_late(self.trainers.owners[slot])

    def _recorded(self, record: RoundRecord) -> RoundRecord:
        """The record of the round that closes, to which a method may add."""
        return record

    def _evaluation(self, number: int) -> Run:
        return Run("evaluate", {"weights": self.model}, ("rated", number), {"round": number})

    def _federated(self) -> Numbers:
        """The evaluation of all held-out rows, from those of the trainers' own."""
        ratings = {answer.slot: answer.rating for answer in self.tally.good()}
        if self.adaptation is not UNSET and self.round > self.ledger.rounds:
            return adapted_numbers(self.adaptation, ratings)
        return self.channel.evaluation(ratings, self.ledger.metrics)

    def _evaluated(self, number: int, numbers: Numbers) -> list[Command]:
        rated = self.ledger.rate(number, numbers)
        if not rated or number < self.ledger.rounds:
            return rated
        return [*rated, *self.ledger.finish(self.model)]

    # -- updates that the trainers hold back until the channel collects them -----------

    def _has_too_few(self) -> bool:
        return self.phase == "open" and len(self.tally.answers) < self.channel.min_updates

    def _call_more(self) -> list[Command]:
        """All called trainers have answered, and too few have an update."""
        if self.tally.troubled and len(self.trainers.owners) - len(self.tally.troubled) < self.channel.min_updates:
            return self.ledger.fail(f"round {self.round} has too few {TOO_FEW}: {self.tally.first_trouble}")
        return self.trainers.widen(self._call(), self.channel)

    def _forget_held(self, slot: int) -> None:
        """The slot's trainer is gone or is a new instance, and so is an update that it has held back."""
        if self.channel.holds_back and self.phase == "open" and self.heard[self.round].pop(slot, False):
            self.tally.answers = [answer for answer in self.tally.answers if answer.slot != slot]

    def _call_again(self, dropped: dict[str, str], now: float) -> list[Command]:
        """Reopen the round without the updates of the trainers that have dropped out."""
        self.phase, self.heard[self.round] = "open", {answer.slot: True for answer in self.tally.answers}
        for slot, task in self.trainers.owners.items():
            if task in dropped or task not in self.trainers.live:
                self._forget_held(slot)
            if reason := dropped.get(task):
                self.tally.troubled[slot] = reason
        calls = [self._call_one(task, slot) for task, slot in self.trainers.called.items() if not self._answered(slot)]
        return [*calls, *self._close_if_ready(now)]

    def _collected(self, mean: Opened, now: float) -> list[Command]:
        """Go on with the mean of the updates. Its metrics stand for those of each member."""
        assert self.weights is not None
        owners, members = self.trainers.owners, set(mean.members)
        self.tally.troubled |= {slot: mean.declined[task] for slot, task in owners.items() if task in mean.declined}
        self.tally.answers = [replace(answer, numbers=mean.metrics.training) for answer in self.tally.answers if owners[answer.slot] in members]
        if mean.weights is None:
            return self._evaluated(self.ledger.rounds, self._federated())
        if self.strategy is None:
            return self._averaged({"weights": mean.weights}, now)
        examples = sum(answer.examples for answer in self.tally.answers)
        return [self.strategy.step(self.weights, mean.weights, ("weights", self.round), self.round, len(self.tally.answers), examples)]


_OPS = {
    "init": "creating the initial weights",
    "granted": "asking the link",
    "weights": "averaging",
    "mean": "averaging",
    **CHANNEL_OPS,
    "rated": "the evaluation",
    "valued": "computing the contributions",
}
