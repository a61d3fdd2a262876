"""The root of fog (protocol and ops: fog_learning.methods.fog.method)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Failed,
    Finish,
    Handle,
    Joined,
    Left,
    Nearby,
    Numbers,
    Peer,
    Ran,
    Ref,
    Regrouped,
    Rewound,
    RoundRecord,
    Run,
    Save,
    Started,
    Waiting,
    Woke,
)
from fog_learning.compression.channel import SERVER_OPS, CompressedServerChannel
from fog_learning.core.evaluation_sums import rated_numbers
from fog_learning.core.round_log import Ledger
from fog_learning.core.round_settings import START_LOSS
from fog_learning.methods.fog.plan import Blocks, Plan
from fog_learning.methods.fog.root_channel import PLAIN_ROOT, CompressedRootChannel, RootChannel, Senders
from fog_learning.protocols.evaluator.remote import RemoteEvaluation, evaluated_remotely
from fog_learning.protocols.rounds.contributions import Valuation
from fog_learning.protocols.rounds.first_weights import FirstWeightsRequest, asks_first_weights
from fog_learning.protocols.rounds.hooks import RoundHooks
from fog_learning.protocols.rounds.local_steps import TRAINING_S, StepChooser
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.rounds.timers import Alarm
from fog_learning.protocols.rounds.train_metrics import measure_loss
from fog_learning.protocols.tree.evaluation import Evaluate
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.messages import Agreed, Contribution, Said
from fog_learning.protocols.tree.round_call import Cohort
from fog_learning.strategies.commands import ServerStrategy


class Root(Alarm, kw_only=True):
    """Heads the top cluster, and makes its rounds final.

    A round goes through these phases, of which a job may skip the middle ones: the head runs it, the updates are valued (`contributions`), the
    strategy takes its step, and the channel codes the new weights. Then the root saves, and calls the next round.
    """

    plan: Plan
    blocks: Blocks
    ledger: Ledger
    me: str
    head: ClusterHead
    sampler: ClientSampler | None = None
    """None: all trainers take part in every round."""
    phase: Literal["starting", "idle", "running", "valuing", "stepping", "coding", "rating", "stopping"] = "starting"
    weights: Ref | None = None
    base: Ref | None = None
    """deep: the newest whole model; `weights` after a round that averaged all blocks."""
    since: float = 0.0
    remote: RemoteEvaluation | None = None
    compressed: CompressedServerChannel | UnsetType = field(default=UNSET, name="coding")
    first_weights: FirstWeightsRequest | UnsetType = UNSET
    strategy: ServerStrategy | UnsetType = UNSET
    """UNSET: the mean of the tree is the next model."""
    senders: Senders | UnsetType = UNSET
    """With `compressed`, the state of `channel`."""
    pace: StepChooser | UnsetType = UNSET
    valuation: Valuation | UnsetType = UNSET
    """With `pace`, the state of `hooks`."""
    tree: int | UnsetType = UNSET
    """As in Regrouped."""

    @property
    def channel(self) -> RootChannel:
        links = self.head.intake.compressed
        return CompressedRootChannel(self.compressed, self.senders, links, self.head) if self.compressed and self.senders and links else PLAIN_ROOT

    @property
    def hooks(self) -> RoundHooks:
        return RoundHooks(self.pace, self.valuation)

    @property
    def federated(self) -> bool:
        """Whether the trainers evaluate: each round the weights of the one before, and an extra round the result."""
        return self.ledger.evaluation.where == "federated"

    @property
    def model(self) -> Ref:
        """The weights that are evaluated, and are the result. With compression, trainers can evaluate only their reference model."""
        assert self.weights is not None
        return self.channel.server.as_received(self.weights) if self.federated else self.weights

    @asks_first_weights
    @evaluated_remotely
    def react(self, event: Event, now: float) -> list[Command]:
        return [*self.channel.receive(event, now), *self._react(event, now)]

    def _react(self, event: Event, now: float) -> list[Command]:
        if self.ledger.over:
            return []
        if self.phase == "stopping":
            return self._stopped(event)
        self.head.saves_as(self.ledger.round - 1)
        if self.head.channel.concerns(event):
            return self._after(self.head.handle(event, now), now) if self.phase == "running" else []
        self._follow(event)
        match event:
            case Started(roster):
                self.head.meet(roster, self._mine(roster))
                self.since = now
                return [self.channel.server.first(("init",))]
            case Rewound(label, roster):
                restoring, renewed = self._restore(label), self.head.renew(roster, self._mine(roster), now)
                return [*restoring, *(self._open(now) if self.phase == "idle" else self._after(renewed, now))]
            case Regrouped(tree, tasks) if tree != self.tree:
                self.tree = tree
                self.head.regroup(tasks, [peer for peer in tasks if self._is_mine(peer)], now)
                self._next_line()
                return self._call(now) if self.phase == "running" else self._open(now) if self.phase == "idle" else []
            case Nearby():
                self.head.on_the_move()
            case Joined(peer) if self._is_mine(peer):
                joined = self.head.joined(peer, now)
                return self._open(now) if self.phase == "idle" else self._after(joined, now)
            case Left(peer, False) if self._is_mine(peer):
                return self._after(self.head.left(peer, now), now)
            case Joined():  # the round may need a substitute
                return self._after([], now)
            case Delivered(sender, said) if isinstance(said, Said):
                return self._after(self._hear(sender, said, now), now)
            case Ran(("init",), refs, numbers):
                self.weights = self.channel.server.begin(refs, numbers)
                self.head.size_bytes = int(numbers.get("bytes", 0))
                self.base = self.weights if self.blocks.deep else None
                return [Save(0), *self._open(now)]
            case Ran(("rated", number), _, numbers):
                return self._rated(int(number), rated_numbers(numbers))
            case Ran(("valued", _), _, numbers) if self.head.agreed is not None:
                self.hooks.ran(numbers)
                return self._advance(self.head.agreed, now)
            case Ran(("stepped",), refs) if self.strategy and (agreed := self.head.agreed) is not None:
                self.head.agreed = replace(agreed, weights=self.strategy.stepped(refs), each=UNSET)
                return self._publish(self.head.agreed, now)
            case Failed(("stepped" | "valued", *_), why):
                return self.ledger.fail(f"round {self.ledger.round}: {why}")
            case Ran((what, *_)) if what in SERVER_OPS:
                if (weights := self.channel.server.ran(event)) is not None and self.head.agreed is not None:
                    return self._close(replace(self.head.agreed, weights=weights), now)
            case Failed((what, *_), why) if what in SERVER_OPS:
                return self.ledger.fail(f"{SERVER_OPS[str(what)]} failed in round {self.ledger.shown}: {why}")
            case Ran():
                return self._after(self.head.ran(event), now)
            case Failed(("init" | "rated" as what, *_), why):
                return self.ledger.fail(f"{'creating the initial weights' if what == 'init' else 'the evaluation'} failed: {why}")
            case Failed():
                return self._after(self.head.op_failed(event, now), now)
            case Woke():
                return self._after(self.head.woke(now), now)
        return []

    def times(self) -> tuple[float | None, ...]:
        return (self.head.wakes_at(),) if self.phase == "running" else ()

    def note(self) -> str:
        return "; ".join(filter(None, (self.head.note(), self.channel.note(), self.remote.note if self.remote else "")))

    def waiting(self, now: float) -> Waiting | None:
        if self.first_weights:
            return self.first_weights.waiting()
        if self.phase == "idle":
            return Waiting("nodes", 0, 1, (), self.since)
        if self.phase == "running":
            return self.head.waiting()
        return None if self.remote is None else self.remote.waiting(self.ledger)

    def progress(self) -> int:
        return self.ledger.shown

    def _is_mine(self, peer: Peer) -> bool:
        return (peer.parent == self.me and peer.role in ("aggregator", "trainer")) or (peer.parent == "" and peer.role == "trainer")

    def _mine(self, roster: tuple[Peer, ...]) -> tuple[str, ...]:
        return tuple(peer.task for peer in roster if self._is_mine(peer))

    def _follow(self, event: Event) -> None:
        """Tell the root's parts which tasks are live, in whatever cluster."""
        match event:
            case Started(roster) | Rewound(_, roster):
                if self.sampler is not None:
                    self.sampler.live = {}
                self.hooks.meet(roster)
                self._meet(roster)
            case Joined(peer):
                self._meet([peer])
            case Left(peer, False) if self.sampler is not None:
                self.sampler.lose(peer.slot)

    def _meet(self, peers: Sequence[Peer]) -> None:
        for peer in peers:
            self.head.intake.places.meet(peer, self._is_mine(peer))
        if self.sampler is not None:
            self.sampler.meet(peers)
        self.channel.meet(peers, filter(self._is_mine, peers))

    def _hear(self, sender: str, said: Said, now: float) -> list[Command]:
        is_first = sender not in self.head.answers
        commands = self.head.hear(sender, said, now)
        if is_first and sender in self.head.answers and isinstance(said, Contribution):
            self.channel.arrived(sender, said, now)
        return commands

    def _open(self, now: float) -> list[Command]:
        self.since = now
        if not self.head.children:
            self.phase = "idle"
            return []
        self.phase = "running"
        number = self.ledger.open()
        if self.sampler is not None and number <= self.ledger.rounds:
            self.sampler.open(number)
        return self._call(now)

    def _next_line(self) -> None:
        """Answers to the calls so far do not count any more."""
        view, incarnation, calls = self.head.born
        self.head.born = (view, incarnation, calls + 1)

    def _call(self, now: float) -> list[Command]:
        """Call the members to the open round."""
        assert self.weights is not None
        number = self.ledger.round
        evaluate: Evaluate | UnsetType = "first" if self.federated and self.ledger.rates(number - 1) else UNSET
        if number > self.ledger.rounds:
            cohort, evaluate = Cohort(), "only"
        else:
            cohort = Cohort.of(self.plan.clusters, None if self.sampler is None else self.sampler.chosen, self.head.intake.places)
            cohort = cohort if self.sampler is None else cohort.weighed(self.sampler.gains, self.head.children)
        self.channel.open(cohort.chosen)
        whole = self.blocks.newest_whole(number) == number - 1 or evaluate == "only"
        self.head.calling.steps = self.hooks.steps
        calls = self.head.open(number, number, (), self.weights, now, cohort, whole, self.base, self.blocks.without(number), evaluate)
        return self._after(calls, now)  # no chosen trainer may have a live head

    def _after(self, commands: list[Command], now: float) -> list[Command]:
        agreed = self.head.agreed
        trains = self.ledger.round <= self.ledger.rounds
        if trains and self.sampler is not None and (self.head.failed or self.head.deserted()) and self.sampler.widen():
            self._next_line()
            return [*commands, *self._call(now)]
        if self.head.failed:
            return [*commands, *self.ledger.fail(f"no node can continue in round {self.ledger.shown}: {self.head.failed}")]
        if agreed is None or self.phase != "running":
            return commands
        if not trains:
            return [*commands, *self._evaluated(), *self.ledger.finish(self.model)]
        return [*commands, *(self._value(agreed) or self._advance(agreed, now))]

    def _value(self, agreed: Agreed) -> list[Command]:
        """Return the op that values the members' updates, if this round has one."""
        assert self.weights is not None
        each, rows = agreed.each or (), self.head.intake.places.rows
        updates = [(model, {slot: rows.get(slot, 1) for slot in one.slots}) for model, one in each]
        if ops := self.hooks.before_merge(self.ledger.round, self.weights, updates, [one.examples for _, one in each]):
            self.phase = "valuing"
        return ops

    def _advance(self, agreed: Agreed, now: float) -> list[Command]:
        return [self._step(self.strategy, agreed)] if self.strategy else self._publish(agreed, now)

    def _step(self, strategy: ServerStrategy, agreed: Agreed) -> Run:
        """Return the op that makes the next weights of the tree's mean. A cluster's update has no slot."""
        assert self.weights is not None
        self.phase, each = "stepping", (agreed.each or ()) if self.head.intake.rules.rule == "each" else ()
        models = [(model, float(one.examples)) for model, one in each]
        run = strategy.step(self.weights, agreed.weights, ("stepped",), self.ledger.round, len(agreed.slots), agreed.examples, models)
        slots = {f"slot{i}": one.slots.members[0] for i, (_, one) in enumerate(each) if len(one.slots) == 1}
        refs = run.refs if self.base is None or self._is_whole else {**run.refs, "own": self.base}
        return replace(run, refs=refs, numbers={**run.numbers, **slots})

    def _publish(self, agreed: Agreed, now: float) -> list[Command]:
        """Close the round, once its weights are ready to be sent."""
        is_sent = not self.ledger.last or self.federated
        if is_sent and (ops := self.channel.publish(agreed.weights, self.ledger.round, agreed.numbers.get("loss", 0.0))):
            self.phase = "coding"
            return ops
        return self._close(agreed, now)

    def _close(self, agreed: Agreed, now: float) -> list[Command]:
        self.head.agreed = None
        self.weights, number = agreed.weights, self.ledger.round
        self.channel.close(number)
        if self.blocks.deep and self.blocks.is_whole(number):
            self.base = self.weights
        record, measured = self._record(agreed, now), measure_loss(agreed.numbers)
        if self.federated:
            closed = [*self._evaluated(), *self.ledger.close(record, rate=self.ledger.rates(number), weights=self.model if self._is_whole else None)]
            return [*closed, Save(number), *measured, *self._open(now)]
        evaluation = [self._evaluate(number)] if self.ledger.rates_here(number) else []
        closed = self.ledger.close(record, rate=bool(evaluation), weights=self.weights if self._is_whole else None)
        if self.ledger.last:
            self.phase = "rating"
            return [*closed, Save(number), *measured, *(evaluation or self.ledger.finish(self.weights))]
        if self._evaluates_before_saving:
            return [*closed, *evaluation, Save(number), *measured, *self._open(now)]
        return [*closed, Save(number), *measured, *self._open(now), *evaluation]  # the evaluation overlaps the next round

    def _record(self, agreed: Agreed, now: float) -> RoundRecord:
        """Tell the sampler and the hooks how the round went, and return its record."""
        unchosen = b""
        if self.sampler is not None:
            self.sampler.note(self.head.intake.shown(agreed.slots))
            unchosen = self.sampler.unchosen().bits()
        numbers = {**agreed.numbers, "slots": float(len(agreed.slots)), **self.channel.server.numbers}
        self.hooks.note_size(self.head.size_bytes)
        numbers |= self.hooks.close(numbers, now - self.since, now, len(agreed.slots))
        numbers = {name: value for name, value in numbers.items() if name not in (TRAINING_S, START_LOSS)}
        slots = agreed.slots.bits() if self.plan.clusters == 1.0 else b""
        return RoundRecord(self.ledger.round, now, agreed.members, agreed.examples, numbers, slots, unchosen)

    @property
    def _is_whole(self) -> bool:
        """Whether `weights` hold all blocks; otherwise `base` has the deep ones."""
        return self.base in (None, self.weights)

    @property
    def _evaluates_before_saving(self) -> bool:
        """An op behind the Save would put the weights into a replica that is meant to lack them."""
        return self.channel.server.rebuilds and self.remote is None

    def _evaluate(self, number: int) -> Run:
        assert self.weights is not None
        deep = {} if self.base is None or self._is_whole else {"own": self.base}
        return Run("evaluate", {"weights": self.weights, **deep}, ("rated", number), {"round": number})

    def _evaluated(self) -> list[Command]:
        """Record the trainers' evaluation of the round before the one that has just ended."""
        sums = self.head.evaluation()
        return [] if sums is UNSET else self.ledger.rate(self.ledger.round - 1, sums.numbers(self.ledger.metrics))

    def _rated(self, number: int, numbers: Numbers) -> list[Command]:
        rated = self.ledger.rate(number, numbers)
        if self.phase != "rating" or self.ledger.unrated:
            return rated
        assert self.weights is not None
        return [*rated, *self.ledger.finish(self.weights)]

    def stop(self, why: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """deep: put the newest weights and the deep blocks of the newest whole model together; otherwise as any root."""
        closed = self.ledger.skip_ratings() if self.remote else []
        if rebuilding := self._rebuild():
            self.phase, self.ledger.over = "stopping", False
            return [*closed, *rebuilding]
        if self.weights is None:
            return [*closed, *super().stop(why, roster, now)]
        if self.base is None or self._is_whole:
            return [*closed, Finish({"weights": self.model}, self.figures())]
        self.phase = "stopping"
        total = Handle("whole")
        add = Run("accumulate", {"sum": total, "add": self.weights}, ("summed",), {"n": 1}, {"sum": total})
        return [*closed, add, Run("mean", {"sum": total, "base": self.base}, ("whole",))]

    def _stopped(self, event: Event) -> list[Command]:
        match event:
            case Ran(("whole",), refs):
                self.weights = refs["weights"]
                return self.ledger.finish(self.weights)
            case Ran(("rebuilt",)):
                return self.ledger.finish(self.model)
            case Failed(("summed" | "whole" | "rebuilt",), why):
                return self.ledger.fail(f"putting the whole model together failed: {why}")
        return []

    # -- the replica of a checkpoint, which may lack the models (ADR 40) ---------------------

    def copied(self) -> Self | None:
        """Without the models that the channel rebuilds. Only the job's last weights stay."""
        if (lean := self.channel.copied()) is None:
            return None
        weights, strategy = self.weights if self.phase == "rating" else None, self.strategy and self.strategy.for_small_replica()
        return replace(self, weights=weights, strategy=strategy, head=self.head.copied(), compressed=lean)

    def _rebuild(self) -> list[Command]:
        """Return the op that makes the models which a replica lacks; [] for the root's own checkpoint."""
        self.weights, ops = self.channel.rebuild(self.weights)
        if ops and self.phase == "running":
            self.head.calling.weights = self.weights
        return ops

    def _restore(self, label: int) -> list[Command]:
        """Return the ops that stood before the checkpoint."""
        commands = self._rebuild()
        is_due = self._evaluates_before_saving and self.ledger.rates_here(label) and self.ledger.waits_for(label)
        if is_due and self.weights is not None and self.phase != "rating":
            commands.append(self._evaluate(label))
        return commands
