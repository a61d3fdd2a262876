"""The server of asynchronous rounds (protocol and ops: fog_learning.protocols.buffered.descriptor)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Failed,
    Finish,
    Joined,
    Left,
    Measure,
    Numbers,
    OpNumbers,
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
from fog_common.wire.control.slots import Slots
from fog_common.wire.text import printable
from fog_learning.compression.channel import SERVER_OPS
from fog_learning.core.evaluation_sums import rated_numbers
from fog_learning.core.round_log import Ledger
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.sections import Asynchrony
from fog_learning.protocols.buffered.channel import ServerWithChannel
from fog_learning.protocols.buffered.evaluation import ServerEvaluations
from fog_learning.protocols.buffered.messages import MOST_BASES, Base, EvaluationAnswer, EvaluationCall, TurnBehind, TurnTrouble, TurnUpdate
from fog_learning.protocols.buffered.sampling import TurnSampler
from fog_learning.protocols.evaluator.remote import RemoteEvaluation, evaluated_remotely
from fog_learning.protocols.rounds.first_weights import FirstWeightsRequest, asks_first_weights
from fog_learning.protocols.rounds.quorum_and_deadline import stale_weight
from fog_learning.protocols.rounds.strikes import Strikes
from fog_learning.protocols.rounds.train_metrics import mean_metrics, measure_loss
from fog_learning.protocols.star.messages import branch_of
from fog_learning.strategies.commands import ServerStrategy, few


class Turn(Struct, array_like=True):
    """The next update of a slot; all earlier ones were counted or refused."""

    task: str
    number: int = 1
    bases: tuple[Base, ...] = ()
    """Models that the trainer was given for it; (): it is not invited yet."""


class Turns(Struct):
    of: dict[int, Turn] = field(default_factory=dict)
    """By slot, for all trainers so far."""
    slots: dict[str, int] = field(default_factory=dict)
    """Task -> slot."""
    live: dict[int, bool] = field(default_factory=dict)
    """Slots of live trainers whose nodes are in the job."""
    training: dict[int, bool] = field(default_factory=dict)
    """Live slots that are invited and have not answered."""
    troubled: dict[int, str] = field(default_factory=dict)
    """Live slot -> reason for which its training failed; it is invited again when a round closes."""

    def admit(self, peer: Peer) -> None:
        self.of.setdefault(peer.slot, Turn(peer.task))
        self.slots[peer.task], self.live[peer.slot] = peer.slot, True

    def lose(self, slot: int) -> None:
        """The slot's trainer is gone, or out of the job. Its turn stays open, since its update may be on its way."""
        for group in (self.live, self.training, self.troubled):
            group.pop(slot, None)

    def invite(self, slot: int, base: Base) -> Turn:
        """A live trainer is asked for the update of its turn, from this model. A training that it has begun for this turn still counts."""
        turn = self.of[slot]
        if base not in turn.bases:
            turn.bases = (*turn.bases[: MOST_BASES - 1], base)
        self.training[slot] = True
        self.troubled.pop(slot, None)
        return turn

    def expects(self, slot: int, update: TurnUpdate) -> bool:
        turn = self.of[slot]
        return update.turn == turn.number and update.base in turn.bases

    def end(self, slot: int) -> None:
        """The update of the slot's turn has come."""
        turn = self.of[slot]
        turn.number, turn.bases = turn.number + 1, ()
        self.training.pop(slot, None)
        self.troubled.pop(slot, None)

    def excuse(self, slot: int, number: int, why: str) -> bool:
        """The training of that turn has failed; returns whether the server waited for it."""
        if number != self.of[slot].number or self.training.pop(slot, None) is None:
            return False
        self.troubled[slot] = why
        return True

    def tasks(self, slots: Iterable[int]) -> dict[int, str]:
        """Slot -> task, for those of these slots that are live."""
        return {slot: self.of[slot].task for slot in sorted(slots) if slot in self.live}

    def on_time(self, oldest: int) -> list[int]:
        """Slots whose running training may still count. oldest: the first version from which an update counts."""
        return [slot for slot in self.training if self.of[slot].bases[-1].version >= oldest]


DAMPING: Final = 0.5
"""An update that is s rounds stale counts with (1 + s) ** -DAMPING (Nguyen et al. 2022, section 5)."""


class SlotUpdate(Struct, frozen=True, array_like=True):
    """An update that the server has taken, and its slot."""

    slot: int
    update: TurnUpdate

    def staleness(self, version: int) -> int:
        """Rounds by which its base is older than this version."""
        return version - self.update.base.version


def advance(rules: Aggregation, server_lr: float, version: int, weights: Ref, arrivals: Sequence[SlotUpdate], scheme: str | None = None) -> Run:
    """The op that makes the next version, with the tag ("advanced", that version). The order of the arrivals has no effect. scheme: their codec."""
    refs: dict[str, Ref] = {"weights": weights}
    numbers: OpNumbers = {"rule": rules.rule, "byzantine": rules.byzantine or 0, "clip": rules.clip or 0.0, "updates": len(arrivals)}
    numbers |= {"allowed": scheme} if scheme else {}
    for index, arrival in enumerate(sorted(arrivals, key=lambda arrival: arrival.slot)):
        refs[f"add{index}"] = arrival.update.change
        numbers[f"n{index}"] = arrival.update.examples
        numbers[f"factor{index}"] = stale_weight(server_lr, arrival.staleness(version), DAMPING)
    return Run("advance", refs, ("advanced", version + 1), numbers)


def strategy_step(strategy: ServerStrategy, version: int, weights: Ref, advanced: Mapping[str, Ref], arrivals: Sequence[SlotUpdate]) -> Run:
    """The op that follows `advance`, whose outputs it takes as the round's mean and updates. It has the tag ("stepped", the next version)."""
    ordered = sorted(arrivals, key=lambda arrival: arrival.slot)
    each = [(advanced[f"add{i}"], float(arrival.update.examples)) for i, arrival in enumerate(ordered) if f"add{i}" in advanced]
    examples, number = sum(arrival.update.examples for arrival in arrivals), version + 1
    run = strategy.step(weights, advanced["weights"], ("stepped", number), number, len(arrivals), examples, each)
    return replace(run, numbers={**run.numbers, **{f"slot{i}": ordered[i].slot for i in range(len(each))}})


def record_of(version: int, arrivals: Sequence[SlotUpdate], busy: Slots, now: float, learner: bool = False) -> RoundRecord:
    """The record of the round after this version. busy: slots whose updates are left for later rounds. learner: the job has one."""
    stale = [arrival.staleness(version) for arrival in arrivals]
    means = mean_metrics((arrival.update.examples, arrival.update.numbers) for arrival in arrivals)
    trained = means if learner else {"loss": means.get("loss", 0.0)}
    return RoundRecord(
        version + 1,
        now,
        len(arrivals),
        sum(arrival.update.examples for arrival in arrivals),
        {**trained, "mean_staleness": sum(stale) / len(stale), "most_staleness": float(max(stale))},
        Slots.of(*(arrival.slot for arrival in arrivals)).bits(),
        busy.bits(),
        order=tuple((arrival.slot, arrival.update.turn, arrival.update.base.version) for arrival in arrivals),
    )


PATIENCE_S: Final = 30.0
"""A round that any trainer could close names them after so long."""
_OPS: Final = {
    "init": "creating the initial weights",
    "advanced": "averaging",
    "stepped": "the server's step",
    "rated": "the evaluation",
    **SERVER_OPS,
}


class BufferServer(ServerWithChannel):
    """Runs asynchronous rounds: it checks each update as it comes, and makes the next model whenever its buffer has enough of them.

    A trainer is called again when its update has counted or was refused. How models and updates travel is left to the `channel`.
    """

    settings: Asynchrony
    ledger: Ledger
    rules: Aggregation
    conduct: Strikes
    deadline_s: float | None = None
    remote: RemoteEvaluation | None = None
    turns: Turns = field(default_factory=Turns)
    weights: Ref | None = None
    base: Base = Base(0, "")
    """Name of the weights."""
    unchecked: dict[int, SlotUpdate] = field(default_factory=dict)
    """Updates whose check runs, by slot."""
    buffer: dict[int, SlotUpdate] = field(default_factory=dict)
    """Checked updates, by slot, in the order of their arrival."""
    taken: int = 0
    """So many first ones of the buffer are in the running op."""
    opened_at: float = 0.0
    too_stale: int = 0
    """Updates that were refused for their staleness."""
    few: int = 0
    """The last round that had too few updates for the job's rule."""
    stopping: bool = False
    learner: bool | UnsetType = UNSET
    """The job has a Learner, which chooses the metrics of its training."""
    first_weights: FirstWeightsRequest | UnsetType = UNSET
    sampler: TurnSampler | UnsetType = UNSET
    evaluations: ServerEvaluations | UnsetType = UNSET
    strategy: ServerStrategy | UnsetType = UNSET
    layers: str | UnsetType = UNSET
    """The blocks that are averaged, as the ops take them; UNSET: all."""

    @asks_first_weights
    @evaluated_remotely
    def step(self, event: Event, now: float) -> list[Command]:
        if self.ledger.over:
            return []
        commands = [*self._react(event, now), *self._drop_stale(now), *self._sample(now), *self._advance_if_ready(now), *self._pool(now)]
        return self.channel.in_order(commands)

    def _react(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._meet(roster)
                return [self.channel.first(("init",), self.layers or "")]
            case Rewound(label, roster):  # invitations and updates since the checkpoint may be lost
                self._meet(roster)
                return [
                    *self._restore(label),
                    *map(self._check, self.unchecked.values()),
                    *self._invite(self.turns.live),
                    *self._ask_again(self.turns.live),
                ]
            case Joined(peer) if peer.role == "trainer":
                self._admit(peer)
                return [*self._invite([peer.slot]), *self._ask_again([peer.slot])]
            case Left(peer, False) if peer.role == "trainer":  # in order: Joined comes with its new instance
                self.turns.lose(peer.slot)
            case Delivered(sender, TurnUpdate() | TurnTrouble() | TurnBehind() | EvaluationAnswer()) if not self._takes_part(sender):
                return [Measure("updates", 1, "bad")]
            case Delivered(sender, EvaluationAnswer() as answer) if self.evaluations:
                return self.evaluations.hear(self.turns.slots[sender], sender, answer)
            case Delivered(sender, TurnUpdate() as update) if self._is_open:
                return self._hear(SlotUpdate(self.turns.slots[sender], update), now)
            case Delivered(sender, TurnTrouble(turn, why)) if self.turns.excuse(self.turns.slots[sender], turn, printable(why, 300)):
                return [Measure("updates", 1, "troubled")]
            case Delivered(sender, TurnBehind()) if self.channel.behind(self.turns.slots[sender]):
                return self._invite([self.turns.slots[sender]])
            case Ran(("init",), refs, numbers):
                self.weights = self.channel.begin(refs, numbers)
                return [Save(0), *self._open(self.turns.live, now)]
            case Ran(("checked", int(slot), turn)) if self._checks(slot, turn):
                self.buffer[slot] = self.unchecked.pop(slot)
            case Failed(("checked", int(slot), turn), why) if self._checks(slot, turn):
                del self.unchecked[slot]
                return self._refuse(slot, why)
            case Ran(("advanced", number), refs, numbers) if self.taken and number == self.ledger.round:
                self.few = self.ledger.round if numbers.get("median") else self.few
                if self.strategy and self.weights is not None:
                    return [strategy_step(self.strategy, self.base.version, self.weights, refs, self._taken)]
                return self._publish(refs["weights"], now)
            case Ran(("stepped", number), refs) if self.strategy and self.taken and number == self.ledger.round:
                return self._publish(self.strategy.stepped(refs), now)
            case Ran((what, *_)) if what in SERVER_OPS:
                if (weights := self.channel.ran(event)) is not None:
                    return self._closed(weights, now)
                if what == "rebuilt":
                    return self.ledger.finish(self._model) if self.stopping else self._invite(self.turns.live)
            case Ran(("rated", number), _, numbers):
                return self._evaluated(int(number), rated_numbers(numbers))
            case Failed((str(what), *_), why) if what in _OPS:
                return self.ledger.fail(f"{_OPS[what]} failed in round {self.ledger.round}: {why}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.first_weights:
            return self.first_weights.waiting()
        if not self._is_open or self.taken:
            if self.evaluations:
                return self.evaluations.waiting(self.ledger, self._evaluators)
            return None if self.remote is None else self.remote.waiting(self.ledger)
        have, training = len(self.buffer) + len(self.unchecked), self.turns.training
        if not have and not training:
            return Waiting("trainers that are not held out" if self._held_out else "trainers", 0, 1, (), self.opened_at)
        possible = have + len(training) + len(self._idle)
        need = min(self.settings.buffer, possible)
        named = possible == need or now >= self.opened_at + PATIENCE_S
        who = tuple(self.turns.of[slot].task for slot in sorted(training)) if named else ()
        return Waiting("updates", min(have, need), need, who, self.opened_at, None if self._is_overdue(now) else self._ends_at)

    def stop(self, why: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """Rounds that wait for their evaluation close without it, so that the history has the order of all updates in the result."""
        self.stopping = True
        finish = self._rebuild() or (super().stop(why, roster, now) if self.weights is None else [Finish({"weights": self._model}, self.figures())])
        return [*self.ledger.skip_ratings(), *finish]

    def copied(self) -> Self | None:
        """The replica has no models if the channel can rebuild them (ADR 40). The job's last weights stay."""
        if not self._is_open or (replica := super().copied()) is None:
            return None
        evaluations = self.evaluations and ServerEvaluations(adaptation=self.evaluations.adaptation)
        return replace(replica, weights=None, evaluations=evaluations, strategy=self.strategy and self.strategy.for_small_replica())

    def _rebuild(self) -> list[Command]:
        """The op that makes the weights which a replica lacks; [] for any other checkpoint."""
        self.weights, ops = self.channel.rebuild(self.weights, self.layers or "")
        return ops

    def _restore(self, label: int) -> list[Command]:
        """The ops that stood before the checkpoint, which the runtime does not repeat."""
        if not self.channel.rebuilds:
            return []
        self.taken, rebuilding = 0, self._rebuild()
        if self.evaluations and rebuilding:  # a replica lacks the models of the open evaluations
            return [*rebuilding, *self.ledger.skip_ratings()]
        return [*rebuilding, *(() if self.remote or self.evaluations else self._evaluate(label, self.opened_at))]

    def note(self) -> str:
        live, size = len(self._trainers), self.settings.buffer
        parts = (
            self.conduct.note(),
            0 < live < size and f"rounds close with {live} of {size} updates, since no more nodes take part",
            self.too_stale and f"updates refused as too stale (rounds.max_staleness: {self.settings.max_staleness}): {self.too_stale}",
            few(self.rules, self.few),
            self.channel.note(),
            self.remote and self.remote.note,
            self.evaluations and self.evaluations.note,
        )
        return "; ".join(str(part) for part in parts if part)

    def progress(self) -> int:
        return self.ledger.shown

    # -- trainers --------------------------------------------------------------------------

    def _meet(self, roster: tuple[Peer, ...]) -> None:
        training = list(self.turns.training)
        for slot in list(self.turns.live):
            self.turns.lose(slot)
        for peer in roster:
            if peer.role == "trainer":
                self._admit(peer)
        self.turns.training = {slot: True for slot in training if slot in self.turns.live}

    def _admit(self, peer: Peer) -> None:
        """Let a trainer take part, unless its node is out of the job."""
        self.turns.admit(peer)
        if not self.conduct.meet(peer):
            self.turns.lose(peer.slot)

    def _name(self, slot: int) -> str:
        return f"slot {slot}"

    def _takes_part(self, task: str) -> bool:
        return task in self.turns.slots and not self.conduct.is_out(task)

    def _invite(self, slots: Iterable[int]) -> list[Command]:
        """Call those of these slots that have no update here. With sampling only those that were drawn; the others may be drawn again."""
        free = [
            slot for slot in slots if slot >= self._held_out and slot in self.turns.live and slot not in self.buffer and slot not in self.unchecked
        ]
        if not self.sampler:
            return self._call(free)
        for slot in free:
            self.turns.troubled.pop(slot, None)
        return self._call(slot for slot in free if slot in self.turns.training)

    def _sample(self, now: float) -> list[Command]:
        """Give the free places to idle slots. Once the round has its updates, they wait for its model."""
        if not self.sampler or not self._can_call or self.taken or len(self.buffer) + len(self.unchecked) >= self.settings.buffer:
            return []
        return self._call(self.sampler.draw(self._idle, len(self.turns.training), len(self._trainers), now))

    @property
    def _held_out(self) -> int:
        return self.evaluations.held_out if self.evaluations else 0

    @property
    def _trainers(self) -> set[int]:
        """Live slots that are not held out."""
        return {slot for slot in self.turns.live if slot >= self._held_out}

    @property
    def _idle(self) -> list[int]:
        """Live slots that wait to be drawn."""
        busy = (self.turns.training, self.turns.troubled, self.buffer, self.unchecked)
        return list(self._trainers.difference(*busy)) if self.sampler else []

    @property
    def _can_call(self) -> bool:
        return self._is_open and not self.ledger.over and not self.channel.rebuilding

    def _call(self, slots: Iterable[int]) -> list[Command]:
        if self.weights is None or not self._can_call:
            return []
        turns = {slot: self.turns.invite(slot, self.base) for slot in sorted(slots)}
        return [Send(turn.task, self.channel.call(slot, turn.number, turn.bases, self.weights), latest=True) for slot, turn in turns.items()]

    # -- updates ---------------------------------------------------------------------------

    def _hear(self, arrival: SlotUpdate, now: float) -> list[Command]:
        slot, update = arrival.slot, arrival.update
        if not self.turns.expects(slot, update):
            return [Measure("updates", 1, "repeated" if update.turn < self.turns.of[slot].number else "late")]
        self.turns.end(slot)
        if self.sampler:
            self.sampler.answered(slot, now)
        self.channel.answered(slot, update)
        if why := self.conduct.overstated(self.turns.of[slot].task, update.examples):
            return self._refuse(slot, why)
        if update.base.version < self._oldest:
            return self._expire(slot)
        self.unchecked[slot] = arrival
        return [self._check(arrival)]

    def _check(self, arrival: SlotUpdate) -> Run:
        assert self.weights is not None
        return self.channel.check(arrival.update, self.weights, ("checked", arrival.slot, arrival.update.turn))

    def _checks(self, slot: int, turn: int | str) -> bool:
        return slot in self.unchecked and self.unchecked[slot].update.turn == turn

    def _refuse(self, slot: int, why: str) -> list[Command]:
        """Count a bad update; its trainer tries again until its node is out of the job."""
        if self.conduct.refuse(self.turns.of[slot].task, why):
            self.turns.lose(slot)
        return [Measure("updates", 1, "bad"), *self._invite([slot])]

    @property
    def _oldest(self) -> int:
        """The first version from which an update counts in the open round."""
        return 0 if self.settings.max_staleness is None else self.base.version - self.settings.max_staleness

    def _expire(self, slot: int) -> list[Command]:
        self.too_stale += 1
        self.buffer.pop(slot, None)
        return [Measure("updates", 1, "late"), *self._invite([slot])]

    # -- rounds ----------------------------------------------------------------------------

    @property
    def _is_open(self) -> bool:
        """Whether a round is open: the first weights are made, and the last ones are not."""
        return self.ledger.round > self.base.version and not self.stopping

    @property
    def _ends_at(self) -> float | None:
        return None if self.deadline_s is None else self.opened_at + self.deadline_s

    def _is_overdue(self, now: float) -> bool:
        return self._ends_at is not None and now >= self._ends_at - 1e-9

    def _open(self, slots: Iterable[int], now: float) -> list[Command]:
        """Open the next round, and give its model to these slots."""
        self.ledger.open()
        self.opened_at = now
        return [*self._invite(slots), *([] if self._ends_at is None else [WakeAt(self._ends_at)])]

    def _drop_stale(self, now: float) -> list[Command]:
        """Refuse the updates that became too stale in the buffer, before a round takes them."""
        stale = [slot for slot, arrival in self.buffer.items() if arrival.update.base.version < self._oldest] if self._is_ready(now) else []
        return [command for slot in stale for command in self._expire(slot)]

    def _advance_if_ready(self, now: float) -> list[Command]:
        if not self._is_ready(now):
            return []
        if not self.buffer:
            slot = min(self.turns.troubled)
            return self.ledger.fail(f"no trainer can continue in round {self.ledger.round}: {self._name(slot)}: {self.turns.troubled[slot]}")
        assert self.weights is not None
        self.taken = min(len(self.buffer), self.settings.buffer)
        return [advance(self.rules, self.settings.server_lr, self.base.version, self.weights, self._taken, self.channel.scheme)]

    def _is_ready(self, now: float) -> bool:
        """Whether the open round waits for no further update, and its op has not begun."""
        if self.ledger.over or self.taken or not self._is_open:
            return False
        if self.buffer and (len(self.buffer) >= self.settings.buffer or self._is_overdue(now)):
            return True
        return bool(self.buffer or self.turns.troubled) and not (self.turns.training or self.unchecked or self._idle)

    @property
    def _taken(self) -> list[SlotUpdate]:
        return list(self.buffer.values())[: self.taken]

    def _record(self, arrivals: list[SlotUpdate], now: float) -> RoundRecord:
        """The record of the round that closes with these updates."""
        later = Slots.of(*self.turns.on_time(self._oldest), *list(self.buffer)[self.taken :], *self.unchecked, *self._idle, *range(self._held_out))
        record = record_of(self.base.version, arrivals, later, now, bool(self.learner))
        return replace(record, numbers=record.numbers | self.channel.numbers)

    def _publish(self, weights: Ref, now: float) -> list[Command]:
        return self.channel.publish(weights, self.ledger.round) or self._closed(weights, now)

    def _closed(self, weights: Ref, now: float) -> list[Command]:
        """The next model is ready: close the round, checkpoint, and open the next or finish."""
        arrivals, before, ledger = self._taken, self.base, self.ledger
        record = self._record(arrivals, now)
        for arrival in arrivals:
            self.channel.count(arrival.slot, self.buffer.pop(arrival.slot).update)
        parts = [(arrival.update.turn, (arrival.slot,), arrival.update.base.branch) for arrival in arrivals]
        number = record.round
        self.weights, self.base, self.taken = weights, Base(number, branch_of(before.branch, parts)), 0
        closed = ledger.close(record, rate=ledger.rates(number), weights=self._model)
        measured = [*measure_loss(record.numbers), Measure("staleness_rounds", record.numbers["most_staleness"])]
        evaluating = self._evaluate(number, now)
        if ledger.last:
            self.buffer, self.unchecked = {}, {}
            return [*closed, Save(number), *measured, *(evaluating if ledger.waits_for(number) else ledger.finish(weights))]
        return [*closed, Save(number), *measured, *self._open([*(arrival.slot for arrival in arrivals), *self.turns.troubled], now), *evaluating]

    # -- evaluation ------------------------------------------------------------------------

    @property
    def _model(self) -> Ref:
        """The weights that are evaluated, and are the result. Trainers can evaluate only what they have received."""
        assert self.weights is not None
        return self.channel.as_received(self.weights) if self.evaluations else self.weights

    @property
    def _evaluators(self) -> dict[int, str]:
        """Slot -> task, of the trainers for which a federated evaluation waits."""
        return self.turns.tasks(self.turns.live)

    def _evaluate(self, number: int, now: float) -> list[Command]:
        if not self.ledger.waits_for(number):
            return []
        if not self.evaluations:
            return [Run("evaluate", {"weights": self._model}, ("rated", number), {"round": number})]
        model = self.channel.evaluation_model(self._model, self.evaluations.digest)
        return self.evaluations.begin(EvaluationCall(self.base, model), self._model, self._evaluators, now, number >= self.ledger.rounds)

    def _ask_again(self, slots: Iterable[int]) -> list[Command]:
        return self.evaluations.ask_again(self.turns.tasks(slots)) if self.evaluations else []

    def _pool(self, now: float) -> list[Command]:
        """Record the federated evaluations that have ended. After the last round they have the alarm."""
        if not self.evaluations or self.ledger.over or self.stopping:
            return []
        ended = self.evaluations.ended(self.ledger, self._evaluators, now)
        commands = [command for number, numbers in ended for command in self._evaluated(number, numbers)]
        waiting = self.evaluations.waiting(self.ledger, {})
        return [*commands, WakeAt(waiting.until)] if waiting and waiting.until else commands

    def _evaluated(self, number: int, numbers: Numbers) -> list[Command]:
        recorded = self.ledger.rate(number, numbers)
        if not recorded or number < self.ledger.rounds:
            return recorded
        return [*recorded, *self.ledger.finish(self._model)]
