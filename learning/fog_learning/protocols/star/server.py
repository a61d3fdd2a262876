"""The server of a star: it opens a round, takes its updates and closes it (protocol and ops: fog_learning.protocols.star.descriptor)."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Blob,
    Cancel,
    Cast,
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
from fog_common.wire.control.slots import Slots
from fog_learning.compression.channel import PLAIN_SERVER, SERVER_OPS, CompressedServerChannel, ServerChannel
from fog_learning.compression.held import HeldModel
from fog_learning.compression.messages import Delivery, Stamp
from fog_learning.core.evaluation_sums import federated_numbers, rated_numbers, weighted_mean
from fog_learning.core.round_log import Ledger
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import Adaptation, Stragglers
from fog_learning.protocols.evaluator.remote import RemoteEvaluation, evaluated_remotely
from fog_learning.protocols.rounds.adapting import adapted_numbers
from fog_learning.protocols.rounds.closing import Closing, stale_weight
from fog_learning.protocols.rounds.contributions import Valuation
from fog_learning.protocols.rounds.first_weights import FirstWeightsRequest, asks_first_weights
from fog_learning.protocols.rounds.local_steps import StepChooser, pace_numbers
from fog_learning.protocols.rounds.slow_members import Instance
from fog_learning.protocols.rounds.strikes import Strikes
from fog_learning.protocols.rounds.train_metrics import mean_metrics, measure_loss
from fog_learning.protocols.star.messages import (
    Behind,
    Branch,
    CatchUp,
    CodedCall,
    CodedUpdate,
    NoUpdate,
    Part,
    RoundCall,
    Update,
    branch_at,
    branch_of,
)
from fog_learning.protocols.star.trainers import Trainers
from fog_learning.strategies.commands import ServerStrategy, UpdateBatches, few


class Counted(Struct):
    """One update of the open round, without its weights."""

    slots: Slots
    examples: int
    numbers: Numbers
    rating: Numbers = {}
    why: str = ""
    """Reason for which the update was refused; '' if it counts."""
    weights: Ref | None = None
    """Until the round closes, if its updates are not added up as they come."""


AHEAD: Final = 8
"""Rounds beyond the open one whose updates are kept."""


class Tally(Struct, omit_defaults=True):
    """What the open round has collected. A checkpoint is made between two rounds, so a server never goes on from a stored one."""

    answers: list[Counted] = field(default_factory=list)
    sum: Handle | None = None
    batches: UpdateBatches = field(default_factory=UpdateBatches)
    troubled: dict[int, str] = field(default_factory=dict)
    """slot -> reason for which it has no update in this round."""
    refused: list[int] = field(default_factory=list)
    """Slots whose update was refused."""
    mixed: list[Part] = field(default_factory=list)
    """Late updates in the sum."""
    stale: int = 0
    """Rounds by which the oldest of them is late."""
    stamps: dict[tuple[int, int], Stamp] = field(default_factory=dict)
    """(slot, round) -> stamp, of the updates that were taken."""
    interrupted: dict[str, Instance] = field(default_factory=dict)
    """Trainers that left with the round's call. The runtime completes that call if the same instance returns."""

    @property
    def first_trouble(self) -> str:
        return next((f"slot {slot}: {self.troubled[slot]}" for slot in sorted(self.troubled)), "")


class Server(Machine):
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
    late: list[Update | CodedUpdate] = field(default_factory=list)
    """Late updates that wait to be added to the open or the next round. With `late: drop`, only while their round may reopen."""
    ahead: list[Update] = field(default_factory=list)
    """Updates of rounds that a lost server had opened; they count if the same weights are made again."""
    since: float = 0.0
    remote: RemoteEvaluation | None = None
    compressed: CompressedServerChannel | None = field(default=None, name="coding")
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
    def channel(self) -> ServerChannel:
        return self.compressed or PLAIN_SERVER

    @property
    def round(self) -> int:
        return self.ledger.round

    @property
    def stragglers(self) -> Stragglers:
        return self.closing.stragglers

    @property
    def _late_rounds(self) -> int:
        """Rounds by which an update that counts may be late."""
        return self.stragglers.late_rounds if self.stragglers.late == "accept" else 0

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
        commands = self._step(event, now)
        return commands if self.compressed is None else self._with_coded_calls(self.compressed, commands, event)

    def _step(self, event: Event, now: float) -> list[Command]:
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
                self.trainers.resting.joined(peer)
                if not self._admit(peer):
                    return []
                if self.phase == "idle":
                    return self._open(now)
                if self.phase == "open" and peer.task in self.trainers.called and peer.slot not in self.heard[self.round]:
                    if self.tally.troubled.pop(peer.slot, None) is None and self._goes_on(peer):
                        return []
                    return [Send(peer.task, self.trainers.call_for(peer.slot, self._call()), latest=True)]
                return [] if peer.task in self.trainers.called else self._close_if_ready(now)  # the round may need a substitute
            case Left(peer, False) if peer.role == "trainer":  # in order: Joined comes with its new instance
                if self.phase == "open" and peer.task in self.trainers.called and not self._answered(peer.slot):
                    self.trainers.resting.miss(peer.task, now, self._late_rounds)
                    self.tally.interrupted[peer.task] = (peer.since, peer.incarnation)
                self.trainers.resting.left(peer)
                self._give_up(peer.slot)
                return self._close_if_ready(now)
            case Delivered(sender, Update() | NoUpdate() as said) if not self._owns(sender, said.slots):
                return [Measure("updates", 1, "bad")]
            case Delivered(_, CodedUpdate()) if self.compressed is None:
                return [Measure("updates", 1, "bad")]
            case Delivered(_, Update() as update):
                return self._hear(update, now)
            case Delivered(_, NoUpdate(number, slots, why)) if self.phase == "open" and number == self.round:
                self.tally.troubled |= {slot: why for slot in slots if slot not in self.heard[number] and self.trainers.is_chosen(slot, number)}
                return [Measure("updates", 1, "troubled"), *self._close_if_ready(now)]
            case Delivered(sender, Behind() as behind) if self.compressed is not None and sender in self.trainers.live:
                return self._catch_up(self.compressed, sender, behind)
            case Woke():
                return [*self._take_ahead(now), *self._close_if_ready(now)]
            case Ran(("init",), refs, numbers):
                self.weights = self.channel.begin(refs, numbers)
                return [Save(0), *self._open(now)]
            case Ran(("granted", number), _, numbers) if self.phase == "open" and number == self.round and self.trainers.asking:
                return [*self.trainers.granted(self._call(), numbers), *self._close_if_ready(now)]
            case Ran(("valued", _), _, numbers) if self.valuation:
                self.valuation.values = numbers
            case Ran(("mean", number), _, numbers):
                self.few = int(number) if numbers.get("median") else self.few
                if self.custom_strategy and self.phase == "averaging" and number == self.round:
                    return self._mean_and_step(numbers.get("n"))[1:]
            case Ran(("weights", number), refs, numbers) if self.phase == "averaging" and number == self.round:
                self.few = int(number) if numbers.get("median") else self.few
                return self._averaged(refs, now)
            case Ran((what, *_)) if what in SERVER_OPS:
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
            case Failed(("mean" | "weights", number)) if number == self.round and not self.tally.mixed and not self._good():
                return self._reopen(now)
            case Failed(("weights", _), why) if self.custom_strategy:
                return self.ledger.fail(f"round {self.round}: {why}")
            case Failed((what, *_), why):
                return self.ledger.fail(f"{_OPS.get(str(what), str(what))} failed in round {self.round}: {self.tally.first_trouble or why}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.first_weights:
            return self.first_weights.waiting()
        if self.phase == "idle" or (self.phase == "open" and not self.trainers.live):
            return Waiting("trainers that are not held out" if self.trainers.newcomers else "trainers", 0, 1, (), self.since)
        if self.phase != "open":
            return None if self.remote is None else self.remote.waiting(self.ledger)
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
        if self.compressed is None:
            return [*skipped, *super().stop(why, roster, now)]
        self.phase, self.ledger.over = "stopping", False
        return [*skipped, *(self._rebuild() or self.ledger.finish(self.model))]

    def copied(self) -> Self | None:
        """The replica has no models if the channel can rebuild them. Only the job's last weights stay."""
        if self.compressed is None:
            return None
        weights = self.model if self.ledger.record(self.ledger.rounds) else None
        return replace(self, weights=weights, moments=self.moments if self.custom_strategy else {}, compressed=self.compressed.copied())

    def _rebuild(self) -> list[Command]:
        self.weights, rebuilding = self.channel.rebuild(self.weights, ",".join(self.plan.layers))
        return rebuilding

    @property
    def _evaluates_before_saving(self) -> bool:
        """Behind the Save, the op would bring the weights into a replica that has none. A restart must then run it anew."""
        return self.compressed is not None and self.remote is None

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
        fits_codec = self.compressed is None or self.compressed.up.codec not in ("tcs", "sign")
        return type(self) is Server and self.rules.streams and not self.pace and fits_codec

    def progress(self) -> int:
        return self.ledger.shown

    # -- a round opens -----------------------------------------------------------------

    def _meet(self, roster: tuple[Peer, ...]) -> None:
        live = [peer for peer in roster if peer.role == "trainer"]
        for slot in self.trainers.owners.keys() - {peer.slot for peer in live}:
            self._give_up(slot)
        self.trainers.live = {}
        if self.pace:
            self.pace.meet(live)
        for peer in live:
            self._admit(peer)

    def _give_up(self, slot: int) -> None:
        self.trainers.lose(slot)

    def _goes_on(self, peer: Peer) -> bool:
        """Whether a trainer that has returned still works on its call. A second call would send the model again."""
        return self.tally.interrupted.pop(peer.task, None) == (peer.since, peer.incarnation)

    def _admit(self, peer: Peer) -> bool:
        """Let a trainer take part, unless its node is out of the job."""
        self.trainers.owners[peer.slot] = peer.task
        if admitted := self.strikes.meet(peer):
            self.trainers.admit(peer, self.round)
            self.channel.meet(peer)
        else:
            self.trainers.lose(peer.slot)
        return admitted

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
        calls = self.trainers.open(self._call(), self.round - kept)
        self.closing.open(now, len(self.trainers.live), len(self.trainers.called))
        return [*calls, *self._alarm()]

    def _call(self) -> RoundCall:
        assert self.weights is not None
        rate = self.ledger.evaluation.where == "federated" and self.ledger.rates(self.round - 1)
        steps = self.pace.steps if self.pace else UNSET
        return RoundCall(self.round, self.weights, train=self.round <= self.ledger.rounds, rate=rate, branch=self.branch, steps=steps)

    def _alarm(self) -> list[Command]:
        known = self.closing.opened_at if any(update.round <= self.round for update in self.ahead) else None
        return [WakeAt(min(at))] if (at := [at for at in (known, *self.closing.wakes_at()) if at is not None]) else []

    # -- updates come ------------------------------------------------------------------

    def _owns(self, sender: str, slots: Slots) -> bool:
        """Whether the sender speaks for its own slot, and takes part. The last message of a trainer that has just left is accepted."""
        return len(slots) == 1 and self.trainers.owners.get(slots.members[0]) == sender and not self.strikes.is_out(sender)

    def _hear(self, update: Update, now: float) -> list[Command]:
        task, is_late = self.trainers.owners[update.slots.members[0]], update.round < self.round or self.phase != "open"
        was_expected = is_late and self.trainers.resting.arrived_late(task, update.round, now)
        return [*self._take(update, now), *(self._close_if_ready(now) if was_expected else ())]

    def _take(self, update: Update, now: float) -> list[Command]:
        number = update.round
        self.channel.hear(update.slots.members[0], _stamp_of(update))
        if number > self.round:
            return self._keep_ahead(update)
        if number not in self.heard or not self.trainers.is_chosen(update.slots.members[0], number):  # too old, or called by a lost server
            return [Measure("updates", 1, "late")]
        if number == self.round and not self._is_current(update):  # made from weights that a server before us had, and lost
            return [Measure("updates", 1, "late"), *self._recall(self.trainers.owners[update.slots.members[0]])]
        heard, (slot,) = self.heard[number], update.slots
        if slot in heard:
            return [Measure("updates", 1, "repeated")]
        if self.trainers.garbles(slot, number, self.round):
            if number == self.round:
                self.tally.troubled[slot] = "its update was garbled on the link"
            return [Measure("updates", 1, "troubled"), *self._close_if_ready(now)]
        if self._is_void(update):
            return [Measure("updates", 1, "late")]
        trains = self._trains(update)
        if trains and (
            why := "it has no weights" if update.weights is None else self.strikes.overstated(self.trainers.owners[slot], update.examples)
        ):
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

    def _is_void(self, update: Update) -> bool:
        """Whether a method has a reason of its own to drop the update as late."""
        return False

    def _trains(self, update: Update) -> bool:
        """Whether the update must bring weights."""
        return update.round <= self.ledger.rounds

    def _arrived(self, update: Update, seconds: float) -> None:
        """An update counts in the open round, so long after its opening."""
        self.trainers.arrived(update, seconds)
        if self.pace and isinstance(update.weights, Blob):
            self.pace.model_bytes = update.weights.size
        self.channel.arrived(update.slots.members[0], seconds, update.weights, update.numbers)

    def _is_current(self, update: Update) -> bool:
        """Whether an update of this round was made from its weights. While the round closes, any coded one is late."""
        return update.branch == self.branch if self.compressed is None else self.phase != "open" or self._base_of(update) is not None

    def _keep_ahead(self, update: Update) -> list[Command]:
        others = [other for other in self.ahead if (other.round, other.slots) != (update.round, update.slots)]
        if update.round > self.round + AHEAD or self.compressed is not None:  # a coded one comes again when it is called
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
        if (stamp := _stamp_of(update)) is not None:
            self.tally.stamps[slot, update.round] = stamp
        run, model = self.channel.take(self.rules, (update.weights, n), self.weights, into, ("added", self.round, index, slot), self._base_of(update))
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

    def _close_if_ready(self, now: float) -> list[Command]:
        if self.phase != "open" or self.trainers.asking:
            return []
        have, live = len(self.heard[self.round]), len(self.trainers.called)
        complete = have + len(self.tally.troubled) >= live and all(self._answered(slot) for slot in self.trainers.called.values())
        stuck = complete and not have and any(slot not in self.tally.refused for slot in self.trainers.called.values())
        members = live + len(self.trainers.left_out)  # a rest does not lower the quorum
        if complete and 0 < have < self.closing.required(members) and (calls := self.trainers.wake(self._call())):
            return [*calls, *self._alarm()]
        waits_for_none = complete and not self._expects_late(have, members)
        if self.closing.offer(now, have, members, waits_for_none) != "open" or (complete and self.trainers.in_vain(stuck)):
            return self.tally.batches.flush() if self.tally.batches.busy else self._close(now)
        if complete and not have and (calls := self.trainers.widen(self._call())):
            return [*calls, *self._alarm()]
        if stuck:
            return self.ledger.fail(f"no trainer can continue in round {self.round}: {self.tally.first_trouble}")
        return self._alarm()

    def _expects_late(self, have: int, members: int) -> bool:
        """Whether the round waits until its deadline for an update of an earlier one, which quicker rounds would make too old."""
        has_deadline = self.stragglers.deadline_s is not None or self.closing.enough(have, members)
        return has_deadline and self.trainers.resting.expects(self.trainers.live, self.round + 1 - self._late_rounds)

    def _close(self, now: float) -> list[Command]:
        self.closing.close()
        if self.round > self.ledger.rounds:
            return self._evaluated(self.ledger.rounds, self._federated())
        self.phase = "averaging"
        assert self.weights is not None
        if self._is_empty():
            return self._averaged({"weights": self.weights, **self.moments}, now)
        if not self.valuation:
            return self._merging()
        updates = [(each.weights, {each.slots.members[0]: each.examples}) for each in self._good() if each.weights is not None]
        return [*self.valuation.begin(self.round, self.weights, updates), *self._merging()]

    def _reopen(self, now: float) -> list[Command]:
        """Every update of the closing round was refused, so those that have arrived since are not late after all."""
        self.phase, self.tally.sum, self.heard[self.round] = "open", None, {}
        since = [update for update in self.late if update.round == self.round]
        self.late = [update for update in self.late if update.round != self.round]
        return [Cancel(("weights", self.round)), *(command for update in since for command in self._hear(update, now)), *self._close_if_ready(now)]

    def _is_empty(self) -> bool:
        """Whether the round closes with the weights that it began with."""
        return not self._good() and not self.tally.mixed and self.trainers.in_vain(stuck=False)

    def _merging(self) -> list[Command]:
        """The ops that make the next weights; the last has the tag ("weights", round)."""
        return self._mean_and_step()[: 1 if self.custom_strategy else 2]  # a user's strategy waits until it is known which updates were refused

    def _mean_and_step(self, examples: float | None = None) -> list[Command]:
        assert self.weights is not None
        good = self._good()
        models = [(answer.weights, answer.examples) for answer in good if answer.weights is not None]
        mean = self.channel.merge(self.rules, models, self.weights, self.tally.sum, ("weights", self.round), self.round)
        if self.strategy is None:
            return [mean]
        slots = [*(answer.slots.members[0] for answer in good), *(slot for _, (slot,), _ in self.tally.mixed)]
        return [*self.strategy.after(mean, self.weights, self.round, slots, examples or sum(answer.examples for answer in good))]

    def _good(self) -> list[Counted]:
        """The answers that count, by slot: no result depends on the order in which they came."""
        return sorted((answer for answer in self.tally.answers if not answer.why), key=lambda answer: answer.slots.members)

    def _averaged(self, refs: dict[str, Ref], now: float) -> list[Command]:
        self.weights = refs["weights"]
        self.moments = {name: ref for name, ref in refs.items() if name != "weights"} if self.strategy else {}
        missed = [slot for slot in self.trainers.called.values() if not self._answered(slot)]
        measures = self.channel.adapt(self.round, self._loss(), self.trainers.live.values(), missed)
        return [*(self.channel.publish(self.weights, self.round) or self._closed(now)), *measures]

    def _loss(self) -> float:
        return weighted_mean([(answer.examples, answer.numbers.get("loss")) for answer in self._good()])

    def _closed(self, now: float) -> list[Command]:
        """The new weights are ready: close the round, save, open the next or finish."""
        if self.stragglers.late != "accept":
            self.late = []
        self.tally.sum, good = None, self._good()
        self.trainers.note(answer.slots.members[0] for answer in good)
        self._record_attendance({answer.slots.members[0] for answer in good}, now)
        for answer in good:
            answer.weights = None
        parts = [*self.tally.mixed, *((self.round, answer.slots.members, self.branch) for answer in good)]
        self.branch = branch_of(self.branch, parts)
        self.channel.close(self.round, ((slot, made, self.tally.stamps.get((slot, made))) for made, (slot,), _ in parts))
        slots = Slots.of(*(slot for answer in good for slot in answer.slots), *(slot for _, late, _ in self.tally.mixed for slot in late))
        trained = mean_metrics((answer.examples, answer.numbers) for answer in good) if self.learner else {"loss": self._loss()}
        numbers = {**trained, **self.channel.numbers, **(self.valuation.take() if self.valuation else {})}
        if self.pace:
            timed = pace_numbers((answer.examples, answer.numbers) for answer in good)
            numbers |= self.pace.close(trained | timed, now - self.closing.opened_at, now, len(good))
            self.branch = branch_of(f"{self.branch}/{self.pace.steps}", ())  # a round that is closed again may choose other steps
        if not good and self.trainers.in_vain(stuck=False):
            numbers.pop("loss", None)
        record = RoundRecord(
            self.round, now, len(good), sum(answer.examples for answer in good), numbers, slots.bits(), self.trainers.unchosen(slots)
        )
        number, last, ledger = self.round, self.ledger.last, self.ledger
        # federated: the trainers of this round evaluated the weights of the one before
        before = [] if self.remote else [command for command in ledger.rate(number - 1, self._federated()) if isinstance(command, Close)]
        closed = [*before, *ledger.close(self._recorded(record), rate=ledger.rates(number), weights=self.model)]
        measured = [*measure_loss(numbers), Measure("staleness_rounds", float(self.tally.stale))]
        saved: list[Command] = [*closed, Save(number), *measured]
        if not ledger.waits_for(number):
            return [*saved, *(ledger.finish(self.model) if last else self._open(now))]
        if ledger.evaluation.where == "federated":
            return [*saved, *self._open(now)]
        if last:
            self.phase = "rating"
        commands = saved if last else [*saved, *self._open(now)]  # the evaluation overlaps the next round
        return [self._evaluation(number), *commands] if self._evaluates_before_saving else [*commands, self._evaluation(number)]

    def _record_attendance(self, counted: set[int], now: float) -> None:
        """counted: the slots whose updates of the closing round are in its model."""
        resting = self.trainers.resting
        for task, slot in self.trainers.called.items():
            if slot not in counted and slot not in self.tally.troubled:
                resting.miss(task, now, self._late_rounds)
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
        ratings = {answer.slots.members[0]: answer.rating for answer in self._good()}
        return (
            federated_numbers(ratings, self.ledger.metrics)
            if self.adaptation is UNSET or self.round <= self.ledger.rounds
            else adapted_numbers(self.adaptation, ratings)
        )

    def _evaluated(self, number: int, numbers: Numbers) -> list[Command]:
        rated = self.ledger.rate(number, numbers)
        if not rated or number < self.ledger.rounds:
            return rated
        return [*rated, *self.ledger.finish(self.model)]

    # -- the messages of a compressed channel ------------------------------------------

    def _with_coded_calls(self, channel: CompressedServerChannel, commands: list[Command], event: Event) -> list[Command]:
        """The commands with a CodedCall for each RoundCall."""
        channel.place()
        live = self.trainers.live
        again = event.peer.task if isinstance(event, Joined) else event.sender if isinstance(event, Delivered) else ""
        coded: list[Command] = []
        for command in commands:
            match command:
                case Send(task, RoundCall() as call):
                    coded.append(Send(task, _call_one(channel, call, live[task], task == again), latest=True))
                case Cast(role, RoundCall() as call) if (model := channel.broadcast(live.values())) is not None:
                    up = channel.up_of(next(iter(live.values()), -1))
                    coded.append(Cast(role, replace(_coded(call, model, up), receipts=channel.receipts.newest), latest=True))
                case Cast(_, RoundCall() as call):
                    coded += [Send(task, _call_one(channel, call, slot), latest=True) for task, slot in live.items()]
                case _:
                    coded.append(command)
        return coded

    def _catch_up(self, channel: CompressedServerChannel, task: str, behind: Behind) -> list[Command]:
        if not channel.references:
            return self._recall(task)
        model = channel.deliver(slot := self.trainers.live[task], behind.holds)
        channel.holds[slot] = model.digest
        channel.calling([slot], None)
        answer = Send(task, CatchUp(behind.calls, model, channel.receipts.of(slot)), latest=True)
        return [answer, *([] if model.digest == behind.wants else self._recall(task))]

    def _recall(self, task: str) -> list[Command]:
        """With `up: auto`: call a trainer that has no call, or one with another reference than its own, such as one that a replica lacks."""
        slot = self.trainers.called.get(task)
        if self.compressed is None or self.compressed.chooser is None or self.phase != "open" or slot is None or self._answered(slot):
            return []
        return [Send(task, self.trainers.call_for(slot, self._call()), latest=True)]

    def _base_of(self, update: Update) -> HeldModel | None:
        """The reference model of the open round from which the update was made, if any."""
        references = () if self.compressed is None else self.compressed.references.values()
        return next((each.held for each in references if branch_at(each.held.digest) == update.branch), None)


def _coded(call: RoundCall, model: Delivery, up: Scheme | None) -> CodedCall:
    return CodedCall(call.number, model, train=call.train, rate=call.rate, gain=call.gain, up=up, lost=call.lost, steps=call.steps)


def _call_one(channel: CompressedServerChannel, call: RoundCall, slot: int, again: bool = False) -> CodedCall:
    """again: the trainer has joined, and holds what the server cannot know. It gets the last change, and asks if that is not enough."""
    model = channel.deliver(slot, channel.reference(slot).before if again else None)
    channel.holds[slot] = model.digest
    channel.calling([slot], None if again else model)
    return replace(_coded(call, model, channel.up_of(slot)), receipt=channel.receipts.of(slot), again=again)


def _stamp_of(update: Update) -> Stamp | None:
    return update.stamp if isinstance(update, CodedUpdate) else None


_OPS = {
    "init": "creating the initial weights",
    "granted": "asking the link",
    "weights": "averaging",
    "mean": "averaging",
    **SERVER_OPS,
    "rated": "the evaluation",
    "valued": "computing the contributions",
}
