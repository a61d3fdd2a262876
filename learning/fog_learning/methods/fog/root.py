"""The root of fog (protocol and ops: fog_learning.methods.fog.method)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal

from msgspec import UNSET, Struct, UnsetType, field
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
    Send,
    Started,
    Waiting,
    Woke,
)
from fog_common.wire.control.slots import Slots
from fog_learning.compression.channel import PLAIN_SERVER, SERVER_OPS, CompressedServerChannel, ServerChannel
from fog_learning.compression.messages import Receipt, Stamp
from fog_learning.compression.receipts import Receipts
from fog_learning.core.evaluation_sums import rated_numbers
from fog_learning.core.round_log import Ledger
from fog_learning.core.round_settings import START_LOSS
from fog_learning.methods.fog.plan import Blocks, Plan
from fog_learning.protocols.evaluator.remote import RemoteEvaluation, evaluated_remotely
from fog_learning.protocols.rounds.alarm import Alarm
from fog_learning.protocols.rounds.contributions import Valuation
from fog_learning.protocols.rounds.first_weights import FirstWeightsRequest, asks_first_weights
from fog_learning.protocols.rounds.local_steps import TRAINING_S, StepChooser
from fog_learning.protocols.rounds.sampling import ClientSampler
from fog_learning.protocols.rounds.train_metrics import measure_loss
from fog_learning.protocols.tree.calling import Cohort
from fog_learning.protocols.tree.compressed import Downlink, sender_key
from fog_learning.protocols.tree.evaluation import Evaluate
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.messages import Agreed, Contribution, Lacking, LeanCall, ModelWay, NoContribution, Ready, Settled, Stuck, Unserved
from fog_learning.protocols.tree.places import Places
from fog_learning.strategies.commands import ServerStrategy


class Senders(Struct):
    """The trainers and heads that send compressed updates, as clients of the root's channel. The root alone says which updates count (ADR 41)."""

    plain_layers: int
    """The clusters of so many layers, counted from the data, are not compressed."""
    numbers: dict[str, int] = field(default_factory=dict)
    """`sender_key` -> its number as a client."""
    plain: dict[str, bool] = field(default_factory=dict)
    """Head -> whether its members send plain updates."""

    def meet(self, peers: Iterable[Peer]) -> None:
        self.plain |= {peer.task: max(1, peer.layer) <= self.plain_layers for peer in peers if peer.role == "aggregator"}

    def number(self, key: str) -> int:
        return self.numbers.setdefault(key, len(self.numbers))

    def close(self, channel: ServerChannel, number: int, stamps: Mapping[str, Stamp]) -> None:
        """The round has counted the updates with these stamps."""
        for key, stamp in stamps.items():
            channel.hear(self.number(key), stamp)
        channel.close(number, [(self.numbers[key], number, stamp) for key, stamp in stamps.items()])

    def receipts(self, receipts: Receipts, places: Places, chosen: Slots | None) -> dict[str, Receipt]:
        """Return those of all senders that may take part in a round. chosen: its slots; None: all."""
        slots = places.slots if chosen is None else {slot: places.slots[slot] for slot in chosen if slot in places.slots}
        above = {str(slot): head for slot, head in slots.items()} | {name: head for name, head in places.above.items() if name in self.plain}
        return {key: receipts.of(self.numbers.get(key, -1)) for key, head in above.items() if not self.plain.get(head)}


class Root(Alarm, kw_only=True):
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
    """With compression."""
    pace: StepChooser | UnsetType = UNSET
    valuation: Valuation | UnsetType = UNSET
    tree: int | UnsetType = UNSET
    """As in Regrouped."""

    @property
    def channel(self) -> ServerChannel:
        return self.compressed or PLAIN_SERVER

    @property
    def federated(self) -> bool:
        """Whether the trainers evaluate: each round the weights of the one before, and an extra round the result."""
        return self.ledger.evaluation.where == "federated"

    @property
    def model(self) -> Ref:
        """The weights that are evaluated, and are the result. With compression, trainers can evaluate only their reference model."""
        assert self.weights is not None
        return self.channel.as_received(self.weights) if self.federated else self.weights

    @asks_first_weights
    @evaluated_remotely
    def react(self, event: Event, now: float) -> list[Command]:
        if self.compressed and self.compressed.chooser:
            return self._choosing(self.compressed, event, now)
        return self.head.around(lambda: self._react(event, now), event, self._downlink)

    def _downlink(self, name: str) -> Downlink:
        assert self.compressed
        client = self._client(name) if self.compressed.chooser else -1
        reference, schemes = self.compressed.reference(client), self.compressed.schemes.get(client)
        return Downlink(reference.held, reference.log, schemes[0] if schemes else None)

    def _react(self, event: Event, now: float) -> list[Command]:
        if self.ledger.over:
            return []
        if self.phase == "stopping":
            return self._stopped(event)
        if isinstance(event, Joined):
            self.head.intake.places.meet(event.peer, self._is_mine(event.peer))
        if self.sampler is not None:
            _follow(self.sampler, event)
        if self.senders:
            self.senders.meet(_peers(event))
        if self.pace and isinstance(event, Started | Rewound):
            self.pace.meet(event.roster)
        match event:
            case Started(roster):
                self.head.meet(roster, self._mine(roster))
                self.since = now
                return [self.channel.first(("init",))]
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
                return self._after(self.head.on_left(peer, now), now)
            case Joined():  # the round may need a substitute
                return self._after([], now)
            case Delivered(sender, Lacking() | Unserved() | Ready() | Contribution() | NoContribution() | Settled() | Stuck() as said):
                return self._after(self.head.hear(sender, said, now), now)
            case Ran(("init",), refs, numbers):
                self.weights = self.channel.begin(refs, numbers)
                self.head.size_bytes = int(numbers.get("bytes", 0))
                self.base = self.weights if self.blocks.deep else None
                return [Save(0), *self._open(now)]
            case Ran(("rated", number), _, numbers):
                return self._rated(int(number), rated_numbers(numbers))
            case Ran(("valued", _), _, numbers) if self.valuation and self.head.agreed is not None:
                self.valuation.values = numbers
                return self._advance(self.head.agreed, now)
            case Ran(("stepped",), refs) if self.strategy and (agreed := self.head.agreed) is not None:
                self.head.agreed = replace(agreed, weights=self.strategy.stepped(refs), each=UNSET)
                return self._publish(self.head.agreed, now)
            case Failed(("stepped" | "valued", *_), why):
                return self.ledger.fail(f"round {self.ledger.round}: {why}")
            case Ran((what, *_)) if what in SERVER_OPS:
                if (weights := self.channel.ran(event)) is not None and self.head.agreed is not None:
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
        return "; ".join(
            part for part in (self.head.note(), self.channel.note(self._clients(self.head.children)), self.remote and self.remote.note) if part
        )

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
        if self.compressed and self.senders and (below := self.head.intake.compressed):
            below.open(self.compressed.main.held, self.senders.receipts(self.compressed.receipts, self.head.intake.places, cohort.chosen))
        whole = self.blocks.newest_whole(number) == number - 1 or evaluate == "only"
        self.head.calling.steps = self.pace.steps if self.pace else UNSET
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
        if not self.valuation or self.weights is None:
            return []
        self.phase, each, rows = "valuing", agreed.each or (), self.head.intake.places.rows
        updates = [(model, {slot: rows.get(slot, 1) for slot in one.slots}) for model, one in each]
        return self.valuation.begin(self.ledger.round, self.weights, updates, [one.examples for _, one in each])

    def _advance(self, agreed: Agreed, now: float) -> list[Command]:
        return [self._step(self.strategy, agreed)] if self.strategy else self._publish(agreed, now)

    def _step(self, strategy: ServerStrategy, agreed: Agreed) -> Run:
        """Return the op that makes the next weights of the tree's mean. A cluster's update has no slot."""
        assert self.weights is not None
        self.phase, each = "stepping", (agreed.each or ()) if self.head.intake.rules.rule == "each" else ()
        models = [(model, float(one.examples)) for model, one in each]
        run = strategy.step(self.weights, agreed.weights, ("stepped",), self.ledger.round, len(agreed.slots), agreed.examples, models)
        slots = {f"slot{i}": one.slots.members[0] for i, (_, one) in enumerate(each) if len(one.slots) == 1}
        refs = run.refs if self.base in (None, self.weights) else {**run.refs, "own": self.base}
        return replace(run, refs=refs, numbers={**run.numbers, **slots})

    def _publish(self, agreed: Agreed, now: float) -> list[Command]:
        """Close the round, once its weights are ready to be sent."""
        if not self.compressed or (self.ledger.last and not self.federated):
            return self._close(agreed, now)
        self.phase, number, loss = "coding", self.ledger.round, agreed.numbers.get("loss", 0.0)
        measures = self.compressed.adapt(number, loss, self._clients(self.head.children), self._clients(self.head.missing()))
        return [*self.compressed.publish(agreed.weights, number), *measures]

    def _close(self, agreed: Agreed, now: float) -> list[Command]:
        self.head.agreed = None
        self.weights, number = agreed.weights, self.ledger.round
        if self.senders and self.head.intake.compressed:
            self.senders.close(self.channel, number, self.head.intake.compressed.counted(self.head.answers))
        if self.blocks.deep and self.blocks.is_whole(number):
            self.base = self.weights
        if self.sampler is not None:
            self.sampler.note(self.head.intake.shown(agreed.slots))
        slots = agreed.slots.bits() if self.plan.clusters == 1.0 else b""
        unchosen = b"" if self.sampler is None else self.sampler.unchosen().bits()
        numbers = {**agreed.numbers, "slots": float(len(agreed.slots)), **self.channel.numbers, **(self.valuation.take() if self.valuation else {})}
        if self.pace:
            self.pace.model_bytes = self.head.size_bytes
            numbers |= self.pace.close(numbers, now - self.since, now, len(agreed.slots))
        numbers = {name: value for name, value in numbers.items() if name not in (TRAINING_S, START_LOSS)}
        record = RoundRecord(number, now, agreed.members, agreed.examples, numbers, slots, unchosen)
        measured = measure_loss(agreed.numbers)
        if self.federated:
            model = self.model if self.base in (None, self.weights) else None
            closed = [*self._evaluated(), *self.ledger.close(record, rate=self.ledger.rates(number), weights=model)]
            return [*closed, Save(number), *measured, *self._open(now)]
        rated = self.ledger.rates_here(number)
        refs = {"weights": self.weights} if self.base in (None, self.weights) else {"weights": self.weights, "own": self.base}
        rating = [Run("evaluate", refs, ("rated", number), {"round": number})] if rated else []
        closed = self.ledger.close(record, rate=rated, weights=self.weights if len(refs) == 1 else None)
        commands = [*closed, Save(number), *measured]
        if not self.ledger.last and self.compressed and self.remote is None:  # an op behind the Save would put the weights into its copy
            return [*closed, *rating, Save(number), *measured, *self._open(now)]
        if not self.ledger.last:
            return [*commands, *self._open(now), *rating]  # the evaluation overlaps the next round
        self.phase = "rating"
        return [*commands, *(rating or self.ledger.finish(self.weights))]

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
        if self.base in (None, self.weights):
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

    # -- with `up: auto`: the chooser's clients are the root's own members ------------------

    def _choosing(self, channel: CompressedServerChannel, event: Event, now: float) -> list[Command]:
        """Run one step, and tell the chooser of new members, of what each is sent, and of when it answers."""

        def step() -> list[Command]:
            commands = self._react(event, now)
            for peer in _peers(event):
                if peer.task in self.head.children:
                    places = self.head.intake.places
                    rows = sum(rows for slot, rows in places.rows.items() if places.member(slot) == peer.task)
                    channel.meet(replace(peer, slot=self._client(peer.task), examples=rows))
            if self.phase != "coding":  # a reference model that began now would miss this round's change
                channel.place()
            return commands

        awaited = isinstance(event, Delivered) and event.sender not in self.head.answers
        commands, waited_s = self.head.around(step, event, self._downlink), now - self.head.closing.opened_at
        if awaited and isinstance(event, Delivered) and isinstance(update := event.message, Contribution) and event.sender in self.head.answers:
            for client in self._clients([event.sender]):
                channel.arrived(client, waited_s, update.weights, update.numbers)
        for command in commands:
            if isinstance(command, Send) and isinstance(sent := command.message, LeanCall | ModelWay):
                channel.calling(self._clients([command.to]), sent.model if isinstance(sent, LeanCall) and not waited_s else None)
        return commands

    def _client(self, member: str) -> int:
        assert self.senders
        return self.senders.number(sender_key(self.head.children[member].slot if member in self.head.children else -1, member))

    def _clients(self, members: Iterable[str]) -> list[int]:
        """Return the numbers of those that are live; none without a chooser."""
        return [self._client(name) for name in members if name in self.head.children] if self.compressed and self.compressed.chooser else []

    # -- with compression: the replica of a checkpoint (ADR 40) -------------------------------------

    def copied(self) -> Self | None:
        """Without models, which the channel rebuilds. Only the job's last weights stay."""
        if not self.compressed:
            return None
        weights, strategy = self.weights if self.phase == "rating" else None, self.strategy and self.strategy.for_small_replica()
        return replace(self, weights=weights, strategy=strategy, head=self.head.copied(), compressed=self.compressed.copied())

    def _rebuild(self) -> list[Command]:
        """Return the op that makes the models which a replica lacks; [] for the root's own checkpoint."""
        self.weights, ops = self.channel.rebuild(self.weights)
        if ops and self.compressed and (below := self.head.intake.compressed):
            below.base, below.held_back = self.compressed.main.held, {}
            if self.phase == "running":
                self.head.calling.weights = self.weights
        return ops

    def _restore(self, label: int) -> list[Command]:
        """With compression: the ops that stood before the checkpoint."""
        commands = self._rebuild()
        evaluates = self.compressed and self.remote is None and self.ledger.rates_here(label) and self.ledger.waits_for(label)
        if evaluates and self.weights is not None and self.phase != "rating":
            commands.append(Run("evaluate", {"weights": self.weights}, ("rated", label), {"round": label}))
        return commands


def _peers(event: Event) -> tuple[Peer, ...]:
    """Return the live tasks that an event names."""
    return event.roster if isinstance(event, Started | Rewound) else (event.peer,) if isinstance(event, Joined) else ()


def _follow(sampler: ClientSampler, event: Event) -> None:
    """Tell the sampler which trainers are live, in whatever cluster."""
    match event:
        case Started(roster) | Rewound(_, roster):
            sampler.live = {}
            sampler.meet(roster)
        case Joined(peer):
            sampler.meet([peer])
        case Left(peer, False):
            sampler.lose(peer.slot)
