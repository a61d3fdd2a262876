"""The trainer of a star: a node with data (protocol and ops: fog_learning.protocols.star.descriptor)."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.buffers import is_large
from fog_common.runtime.machine import (
    WHOLE,
    Blob,
    Cancel,
    Command,
    Delivered,
    Event,
    Failed,
    Handle,
    Joined,
    Measure,
    Numbers,
    OpNumbers,
    Ran,
    Ref,
    Rewound,
    Run,
    Save,
    Send,
    Started,
    Waiting,
)
from fog_common.wire.control.slots import Slots
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.core.evaluation_sums import first_metric
from fog_learning.core.op import CONSUME, FINAL
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.sections import Adaptation
from fog_learning.protocols.offload.sharing.sharer import SampleSharer
from fog_learning.protocols.rounds.adapted_metrics import adapted_name, adapting
from fog_learning.protocols.rounds.first_weights import gives_first_weights
from fog_learning.protocols.rounds.local_steps import asked_steps, timed
from fog_learning.protocols.rounds.sampling import gained, reported
from fog_learning.protocols.rounds.slow_members import queue_length
from fog_learning.protocols.star.messages import AnyCall, Branch, CodedUpdate, NoUpdate, Update, branch_at
from fog_learning.protocols.star.trainer_channel import Blocked, Called, Obsolete, Resume, TrainerEvent, TrainerWithChannel


class TrainerOps(Struct, frozen=True):
    """Both ops take the inputs and numbers of their defaults, and give their outputs (fog_learning.protocols.star.descriptor)."""

    train: str = "train"
    rate: str = "evaluate_local"
    numbers: OpNumbers = {}
    """Further numbers of both ops."""
    keeps: bool = False
    """The training op gives `own`, a state that stays on its node, even without `layers`."""
    derive: str = ""
    """The op that makes a node's own model of the job's result, with the numbers of the others; '': the trainer's state is that model."""

    def own_model(self, shared: Ref | None, state: Ref | None, numbers: OpNumbers) -> Ref | Run | None:
        """Answer `Machine.own_model` for a trainer with this personalised state."""
        return Run(self.derive, {"weights": shared}, (), numbers) if self.derive and shared is not None else state


AVERAGING: Final = TrainerOps()


CONSUMED: Final = Handle("~consumed")
"""Stands for the weights of a call after the training op has taken them."""
UNDONE: Final = WHOLE
"""Newest trainings that a trainer can undo; as many updates stay in its spool."""


class OwnRound(Struct, frozen=True, array_like=True):
    """A training that has changed the state."""

    round: int
    branch: Branch
    before: Ref | None


class Trainer(TrainerWithChannel):
    """A trainer may keep a state that it never sends: blocks that are not averaged, a personalised model, or a Learner's `round.state`.

    A round that is called again begins with the same state as the first time, so the state takes each round once (ADR 9). None stands for an empty
    state. A server that falls back by more than UNDONE trainings gets the oldest one.
    """

    plan: StarSettings
    slot: int
    late: Literal["drop", "accept"] = "drop"
    late_rounds: int = 0
    newest: int = 0
    """The newest round begun."""
    branch: Branch = ""
    """Branch of the weights with which `newest` was begun."""
    doing: Called | None = None
    next: Called | None = None
    """The newest call that came during a training; older ones are dropped, so that a slow node never falls further behind."""
    scores: Numbers = field(default_factory=dict)
    renewed: bool = False
    """The server is a new instance and may have fallen back, so that a lower round number may be current."""
    since: float = 0.0
    sharer: SampleSharer | None = None
    """Rows that nodes share; None: each trains on its own."""
    ops: TrainerOps | UnsetType = UNSET
    """UNSET: those of federated averaging."""
    adaptation: Adaptation | UnsetType = UNSET
    own: Ref | None = None
    """The state before round `at`."""
    grown: Ref | None = None
    """The state after round `at`."""
    at: int = 0
    """The newest round trained."""
    using: Ref | None = None
    """The state with which the running round began."""
    undo: list[OwnRound] | UnsetType = UNSET
    """The newest trainings, up to that of round `at`."""
    answered: int = 0
    """The round of the last update that was sent."""

    @property
    def held_out(self) -> bool:
        """Whether the trainer only adapts and evaluates the result."""
        return self.adaptation is not UNSET and self.slot < self.adaptation.held_out

    @property
    def keeps(self) -> bool:
        """Whether the method gives the trainer a personalised model or blocks of one."""
        return bool(self.plan.layers) or (self.ops or AVERAGING).keeps

    @gives_first_weights
    def step(self, event: Event, now: float) -> list[Command]:
        if self.held_out and isinstance(event, Delivered) and isinstance(event.message, AnyCall) and event.message.train:
            return []
        shared = [] if self.sharer is None else self.sharer.step(event)
        commands, events = self.channel.receive(event, self.doing, ",".join(self.plan.layers), now)
        for each in events:
            commands += self._step(each, now)
        return [*shared, *commands]

    def _step(self, event: TrainerEvent, now: float) -> list[Command]:
        match event:
            case Started():
                self.since = now
            case Rewound():
                self.since, self.renewed = now, True  # the server may have fallen back together with us
            case Joined(peer) if peer.role == "server":
                self.renewed = True
            case Called():
                return self._called(event)
            case Resume():
                return self._fetch()
            case Obsolete():
                self.newest -= 1
                return self._go_on(now)
            case SentUpdate():
                return self._encoded(event, now)
            case Ran(("adapted", number, steps), _, numbers) if self._does(number) and (metric := first_metric(numbers)) is not None:
                self.scores = {**self.scores, adapted_name(int(steps)): metric}
            case Ran(("scored", number), _, numbers) if self._does(number):
                return self._scored(numbers, now)
            case Ran(("trained", number), refs, numbers, seconds) if self.doing and self._does(number):
                return self._trained(refs, timed(numbers, seconds, self.doing.round.steps), now)
            case Failed((what, number, *_), why) if self._does(number):
                return self._failed(str(what), why, now)
        return []

    def waiting(self, now: float) -> Waiting | None:
        if self.channel.blocked:
            return Waiting("the model", since=self.since)
        return None if self.doing else Waiting("the end of the training" if self.held_out else "the next round", since=self.since)

    def note(self) -> str:
        return self.channel.note()

    def progress(self) -> int:
        return self.newest

    def own_model(self, shared: Ref | None) -> Ref | Run | None:
        return (self.ops or AVERAGING).own_model(shared, self.grown if self.keeps else None, self._numbers)  # a Learner's state is no model

    def own_before(self, number: int) -> Ref | None:
        """The state with which that round begins."""
        if number > self.at:
            return self.grown
        return next((each.before for each in self.undo or () if each.round >= number), self.own)

    def _grow(self, number: int, branch: Branch, state: Ref | None) -> None:
        """A training has made `state` of `using`. The same training again leaves the later ones, whose updates may still count."""
        done = self.undo or []
        if any((each.round, each.branch) == (number, branch) for each in done):
            return
        self.own, self.grown, self.at = self.using, state, number
        if state is not None or done:
            self.undo = [*(each for each in done if each.round < number), OwnRound(number, branch, self.using)][-UNDONE:]

    def _does(self, number: str | int) -> bool:
        return self.doing is not None and self.doing.round.number == number

    def _called(self, call: Called) -> list[Command]:
        number, anew = call.round.number, self._is_anew(call.round)
        if self.channel.blocked and (number >= self.newest or self.renewed):  # nothing has run for the call that this one replaces
            return self._begin(call)
        if held := self.channel.held_for(call.round):
            return [Send(call.sender, held)]
        fresh = number > self.newest or (self.renewed and number <= self.newest) or anew or not call.round.train
        if not fresh or (self._does(number) and not anew):
            return []
        if self.doing is None:
            return self._begin(call)
        if self.next is None or self.renewed or number >= self.next.round.number:
            self.next = call
        return []

    def _is_anew(self, call: AnyCall) -> bool:
        """Whether the call voids the training that was begun: the server fell back and closed the previous round again."""
        return call.number == self.newest and call.branch != self.branch

    def _begin(self, call: Called) -> list[Command]:
        self.doing, self.newest, self.branch, self.renewed, self.scores = call, call.round.number, call.round.branch, False, {}
        return self._fetch()

    def _fetch(self) -> list[Command]:
        """Work on the running call if its model is here, and otherwise take the channel's next step towards it."""
        assert self.doing is not None
        match self.channel.model_of(self.doing):
            case Run() as run:
                return [run]
            case Blocked(question):
                return question if self.next is None else [*question, *self._go_on(self.since)]
            case SentUpdate() as sent:
                return [Send(self.doing.sender, self._message(sent)), *self._go_on(self.since)]
            case model:
                return self._work(self.doing, model)

    def _work(self, call: Called, model: Ref) -> list[Command]:
        number, ops = call.round.number, self.ops or AVERAGING
        weights: dict[str, Ref] = {"weights": model}
        self.using = self.own_before(number)
        if self.using is not None:
            weights["own"] = self.using
        commands = [] if call.round.train else adapting(self.adaptation, weights, ("adapted", number), self._numbers)
        if call.round.rate or not call.round.train:
            final = {} if call.round.train else {FINAL: 1}
            commands.append(Run(ops.rate, weights, ("scored", number), {**self._numbers, **final}))
        if call.round.train:
            skipping = self.channel.skip(number, call.round.model, ("encoded", number), call.round.up)
            commands += [skipping] if skipping else self._train(call.round, weights)
            if self._is_frugal(model):
                self.doing = Called(call.sender, replace(call.round, weights=CONSUMED))
        return commands

    def _train(self, call: AnyCall, inputs: dict[str, Ref]) -> list[Command]:
        """The ops of a training; the last has the tag ("trained", round)."""
        numbers: OpNumbers = {
            **self._numbers,
            "round": call.number,
            **asked_steps(call.steps, self.plan.nominal_steps),
            "prox_mu": self.plan.prox_mu,
            **gained(call.gain),
        }
        if self._is_frugal(inputs["weights"]):
            numbers[CONSUME] = 1
        shared = {} if self.sharer is None else self.sharer.refs()
        return [Run((self.ops or AVERAGING).train, inputs | shared, ("trained", call.number), numbers)]

    @property
    def _numbers(self) -> OpNumbers:
        return {"slot": self.slot, "layers": ",".join(self.plan.layers), **(self.ops or AVERAGING).numbers}

    def _scored(self, scores: Numbers, now: float) -> list[Command]:
        assert self.doing is not None
        self.scores = {**self.scores, **scores}
        if self.doing.round.train:
            return []
        update = Update(self.doing.round.number, None, 0, Slots.of(self.slot), {}, self.doing.round.branch, self.scores)
        answer = Send(self.doing.sender, self.channel.outgoing(update), latest=True)
        return [answer, *self._go_on(now)]

    def _trained(self, refs: dict[str, Ref], numbers: Numbers, now: float) -> list[Command]:
        assert self.doing is not None
        number, sender, branch = self.doing.round.number, self.doing.sender, self.doing.round.branch
        self._grow(number, branch, refs.get("own"))
        call, examples = self.doing.round, int(numbers["examples"])
        weights = refs["weights"] if examples else None
        if weights and (encoding := self.channel.encode(number, call.model, weights, ("encoded", number), examples, reported(numbers), call.up)):
            return [encoding]
        update, told = self._completed(Update(number, weights, examples, Slots.of(self.slot), reported(numbers), branch, self.scores))
        update = self.channel.outgoing(update)
        after = self._go_on(now)
        if self.late == "drop" and after and (self.newest, self.branch) != (number, branch):
            return [Measure("updates", 1, "late"), *after]  # the round is closed or called anew, so the update would not count
        keep = number + self.late_rounds if self.late == "accept" else number
        if self._repeatable and call.model == CONSUMED:
            send = Send(sender, update, latest=True, once=True)
        else:
            send = Send(sender, update, keep=keep, newest=self._queue_length(number))
        checkpoint = [] if self._repeatable else [Save(self._label(number))]
        return [*checkpoint, send, *told, *self.channel.measures(numbers), *after]

    def _queue_length(self, number: int) -> int:
        """Record that the update of this round leaves, and return its `Send.newest`."""
        before, self.answered = self.answered, number
        return queue_length(before, number, self.late_rounds if self.late == "accept" else 0)

    def _completed(self, update: Update) -> tuple[Update, list[Command]]:
        """The update with what a method adds to it, and the messages that follow it."""
        return update, []

    def _label(self, number: int) -> int:
        """The label of the checkpoint after a round's training."""
        return number

    @property
    def _repeatable(self) -> bool:
        """Whether a call is all that it takes to make its update again, which is then never saved (ADR 27)."""
        return self.late == "drop" and not self.keeps and not self.undo and self.sharer is None

    def _is_frugal(self, model: Ref) -> bool:
        """Whether the trainer lets go of the model once it is loaded, and of the update once it has arrived (ADR 65)."""
        return isinstance(model, Blob) and is_large(model.size) and self._repeatable and not self.channel.keeps_model and self.ops is UNSET

    def _failed(self, what: str, why: str, now: float) -> list[Command]:
        assert self.doing is not None
        number, sender = self.doing.round.number, self.doing.sender
        trouble = Send(sender, NoUpdate(number, Slots.of(self.slot), f"{_OPS.get(what, what)} failed: {why}"), latest=True)
        self.newest = number - 1  # another call of this round tries again
        return [Cancel(("trained", number)), *self.channel.cancel(number), trouble, *self._go_on(now)]

    def _go_on(self, now: float) -> list[Command]:
        """Begin the next round, if one waits."""
        call, self.doing, self.next, self.since = self.next, None, None, now
        return [] if call is None else self._begin(call)

    def _encoded(self, sent: SentUpdate, now: float) -> list[Command]:
        """The residual is durable before its update leaves. An update that can count no more only returns to the residual."""
        assert self.doing is not None
        sent.rating, late = self.scores, sent.verdict == "returned" and self.next is not None
        told = Measure("updates", 1, "late") if late else Send(self.doing.sender, self._message(sent), newest=self._queue_length(sent.round))
        after = self._go_on(now)
        return [Save(self._label(sent.round)), told, *self.channel.measures(sent.numbers), *after]

    def _message(self, sent: SentUpdate) -> CodedUpdate:
        slots, branch = Slots.of(self.slot), branch_at(sent.base)
        return CodedUpdate(sent.round, sent.coded, sent.examples, slots, sent.numbers, branch, sent.rating, stamp=sent.stamp)


_OPS = {
    "adapted": "adaptation",
    "scored": "evaluation",
    "trained": "training",
    "followed": "rebuilding the model",
    "encoded": "compressing the update",
}
