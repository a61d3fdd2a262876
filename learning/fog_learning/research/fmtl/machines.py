"""The server and the trainer of MOCHA. The server keeps each node's newest sum in place of a mean, and calls each node with its own model."""

from __future__ import annotations

from typing import Final

from msgspec import field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Finish, Numbers, OpNumbers, Peer, Ran, Ref, RoundRecord, Run, RunOn, Save, Started
from fog_common.wire.control.pair_matrix import MOST_PAIRED
from fog_learning.core.evaluation_sums import weighted_mean
from fog_learning.protocols.star.messages import RoundCall, Update
from fog_learning.protocols.star.participants import Trainers
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.server_channel import Channel, ServerEvent
from fog_learning.protocols.star.trainer import Trainer
from fog_learning.protocols.star.trainer_channel import Called, TrainerEvent
from fog_learning.research.fmtl.plan import MultiTaskPlan


class SubproblemSolver(Trainer, kw_only=True):
    """A star's trainer whose state is its duals, and which takes as many steps as it has time for."""

    most_steps: int
    work_s: float | None = None
    call: Ref | None = None
    """The newest call, which has the node's model."""

    def own_model(self, shared: Ref | None) -> Run | None:
        return None if self.call is None else Run("called_model", {"weights": self.call}, ())

    def _step(self, event: TrainerEvent, now: float) -> list[Command]:
        if self.work_s is not None and isinstance(event, Ran) and event.tag[0] == "trained" and event.seconds > 0:
            fitting = int(event.numbers["steps"] * self.work_s / event.seconds)
            self.plan = replace(self.plan, local_steps=max(1, min(self.most_steps, fitting)))
        return super()._step(event, now)

    def _work(self, call: Called, model: Ref) -> list[Command]:
        self.call = model
        return super()._work(call, model)

    def _scored(self, scores: Numbers, now: float) -> list[Command]:
        """The final model is durable before the server hears its rating."""
        assert self.doing is not None
        saves = [] if self.doing.round.train else [Save(self.doing.round.number)]
        return [*saves, *super()._scored(scores, now)]


MAP_BITS: Final = 3
"""An update of Ω is told if its number has at most so many significant bits: 1 to 8, then four of each doubling. So a long history stays small."""
SURPLUS: Final = f"only {MOST_PAIRED} nodes can take part; choose them with nodes.select or nodes.count"


class OwnCalls(Trainers):
    calls: dict[int, Ref] = field(default_factory=dict)
    """slot -> weights of its call in the open round; a slot that has joined since gets those of the round's own call."""

    def call_for(self, slot: int, call: RoundCall) -> RoundCall:
        return replace(call, weights=self.calls.get(slot, call.weights))

    def _call_all(self, call: RoundCall, channel: Channel) -> list[Command]:
        return [channel.call(task, slot, self.call_for(slot, call)) for task, slot in self.live.items()]


class MultiTaskServer(Server, kw_only=True):
    """`weights` is the call of a node without a sum. The calls of a round are made behind the Save, which has only `sums` and `relation`."""

    trainers: OwnCalls
    settings: MultiTaskPlan
    clips: bool = False
    sums: Ref | None = None
    relation: Ref | None = None
    slots: int = 1
    """Highest slot so far, plus one."""
    pairs: bytes = b""
    """Of the round that closes."""
    surplus: bool = False
    """The job has more slots than the server takes."""

    @property
    def model(self) -> Ref:
        """The job's result beside the nodes' own models."""
        assert self.relation is not None
        return self.relation

    def stop(self, why: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        return super().stop(why, roster, now) if self.relation is None else [Finish({"weights": self.model}, self.figures())]

    def note(self) -> str:
        return "; ".join(part for part in (super().note(), SURPLUS if self.surplus else "") if part)

    def _step(self, event: ServerEvent, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self._meet(roster)
                self.since = now
                return self.ledger.fail(SURPLUS) if self.surplus else [Run("first_relation", {}, ("init",), self._numbers())]
            case Ran(("init",), refs):
                self.sums, self.relation = refs["sums"], refs["relation"]
            case Ran(("weights", number), result=pairs) if self.phase == "averaging" and number == self.round:
                self.pairs = pairs
            case Ran(("calls", _), refs) if self.phase == "starting":
                self.trainers.calls = {int(slot): ref for slot, ref in refs.items()}
                return super()._open(now)
        return super()._step(event, now)

    def _admit(self, peer: Peer) -> bool:
        if peer.slot >= MOST_PAIRED:
            self.surplus = True
            return False
        self.slots = max(self.slots, peer.slot + 1)
        return super()._admit(peer)

    def _open(self, now: float) -> list[Command]:
        self.phase, self.trainers.calls = "starting", {}
        return [Run("own_calls", self._state(), ("calls", self.round + 1), self._numbers())]

    def _add(self, update: Update, n: float, index: int) -> Run:
        assert self.weights is not None
        assert update.weights is not None
        if index >= 0:
            self.tally.answers[index].weights = update.weights
        return Run("vet_sum", {"add": update.weights, "like": self.weights}, ("added", self.round, index, update.slots.members[0]), {"n": n})

    def _merging(self) -> list[Command]:
        assert self.weights is not None
        refs, numbers = {"like": self.weights, **self._state()}, {**self._numbers(), "relate": int(self._relates)}
        slots = []
        for answer in self.tally.good():
            assert answer.weights is not None
            slots.append(answer.slot)
            refs[f"add{answer.slot}"], numbers[f"n{answer.slot}"] = answer.weights, answer.examples
        if self.clips:
            numbers["clip"] = self.rules.clip or 0.0
        return [RunOn("take_sums", refs, ("weights", self.round), numbers, argument=tuple(slots))]

    def _averaged(self, refs: dict[str, Ref], now: float) -> list[Command]:
        self.sums, self.relation = refs["sums"], refs["relation"]
        return self._closed(now)

    def _recorded(self, record: RoundRecord) -> RoundRecord:
        update, pairs, self.pairs = self.round // self.settings.relate_every, self.pairs, b""
        tells = self.ledger.last or (self._relates and update % (1 << max(0, update.bit_length() - MAP_BITS)) == 0)
        gap = weighted_mean((answer.examples, answer.numbers.get("gap")) for answer in self.tally.good())
        return replace(record, numbers={**record.numbers, "gap": gap}, pairs=pairs if tells else b"")

    @property
    def _relates(self) -> bool:
        """Whether Ω is updated after the open round. The duals get a whole period to follow the last update."""
        return self.round % self.settings.relate_every == 0 and self.round + self.settings.relate_every <= self.ledger.rounds

    def _state(self) -> dict[str, Ref]:
        assert self.sums is not None
        assert self.relation is not None
        return {"sums": self.sums, "relation": self.relation}

    def _numbers(self) -> OpNumbers:
        return {"slots": self.slots, "coupling": self.settings.coupling, "ridge": self.settings.ridge}
