"""The trainer of fog: a node with data (protocol and ops: fog_learning.methods.fog.method)."""

from __future__ import annotations

from msgspec import UNSET

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Measure, Numbers, Ran, Ref, Rewound, Run, Save, Send, Started, Waiting, Woke
from fog_common.runtime.slots import Slots
from fog_learning.clusters.member import ClusterMember
from fog_learning.clusters.messages import Call, Lacking, NoContribution
from fog_learning.methods.fog.plan import Blocks, Plan
from fog_learning.movement.messages import Flows, RowParcel, Used
from fog_learning.movement.stock import Stock
from fog_learning.rounds.alarm import Alarm
from fog_learning.rounds.sampling import gained, reported
from fog_learning.sharing.messages import SharedSet
from fog_learning.sharing.sharer import SampleSharer

RowMessages = RowParcel | Used | Flows | SharedSet


class Leaf(Alarm, kw_only=True):
    plan: Plan
    blocks: Blocks
    slot: int
    member: ClusterMember
    newest: int = 0
    doing: Call | None = None
    begun: int = 0
    """Number of trainings begun; a training may begin again while an earlier one still runs."""
    next: Call | None = None
    """The newest call that came during a training; older ones are dropped."""
    own: Ref | None = None
    """deep: the blocks that stay here between two whole rounds, as they were before the newest training that counted."""
    grown: Ref | None = None
    """deep: the same blocks after that training."""
    at: tuple[int, int] = (0, 0)
    """(root's round, round) of that training."""
    basis: int = -1
    """The whole round from which `own` and `grown` come; -1: this node has no such blocks."""
    using: Ref | None = None
    """The own blocks with which the running training began."""
    lacks: bool = False
    """This node asked for a whole model, without which it cannot join the round."""
    saved: int = 0
    since: float = 0.0
    stock: Stock | None = None
    """Rows that arrive during the job and may move; None: the slot's rows are all here, and stay."""
    sharer: SampleSharer | None = None
    """Rows that nodes share; None: each trains on its own."""

    def react(self, event: Event, now: float) -> list[Command]:
        moved = [] if self.stock is None else self.stock.step(event, self.saved + 1)
        self.saved += any(isinstance(command, Save) for command in moved)
        moved += [] if self.sharer is None else self.sharer.step(event)
        if isinstance(event, Delivered) and isinstance(event.message, RowMessages):
            return moved
        return [*moved, *self._react(event, now)]

    def _react(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started():
                self.since = now
            case Rewound(_, roster):
                self.since = now
                self.member.meet(peer for peer in roster if peer.slot == self.slot)
            case Delivered(sender, said) if not self.member.obeys(sender, said):
                return [Measure("updates", 1, "bad")]
            case Delivered(_, Call() as call):
                return [*self.member.called(call), *self._called(call)]
            case Delivered(sender, said):
                return self.member.hear(sender, said, now)
            case Ran(("trained", _, begun), refs, numbers) if begun == self.begun:
                return self._trained(refs["weights"], refs.get("own"), numbers, now)
            case Failed(("trained", _, begun), why) if begun == self.begun and self.doing is not None:
                call = self.doing
                self.newest = call.number - 1  # another call of this round tries again
                return [Send(call.head, NoContribution(call.number, call.line, f"training failed: {why}"), latest=True), *self._go_on(now)]
            case Ran():
                return self.member.ran(event, now)
            case Failed():
                return self.member.op_failed(event)
            case Woke():
                return self.member.woke(now)
        return []

    def times(self) -> tuple[float | None, ...]:
        return (self.member.stuck_at,)

    def waiting(self, now: float) -> Waiting | None:
        if self.doing is not None:
            return None
        return self.member.waiting(now) or Waiting("the whole model, to begin with" if self.lacks else "the next round", since=self.since)

    def progress(self) -> int:
        return self.newest

    def _called(self, call: Call) -> list[Command]:
        if self.next is not None and self.next.head == call.head and (call.line, call.number) < (self.next.line, self.next.number):
            return []  # a copy of an older call, relayed by a slow neighbour
        match self.member.verdict(call, self.doing, self.newest):
            case "elsewhere":
                return self.member.elsewhere(call)
            case "again":
                self.newest, self.doing, self.next = call.number, None, None
                self.begun += 1
                return self.member.give_again(call)
            case "adopt":
                self.doing, self.next = call, None
            case "begin" if self.doing is None:
                return self._begin(call)
            case "begin":
                self.next = call
        return []

    def _begin(self, call: Call) -> list[Command]:
        own = None if call.whole else call.base or self._own(call)
        self.lacks = not call.whole and own is None
        if self.lacks:  # the answer is the same call; for an earlier head this task may have done a later one
            self.newest = min(self.newest, call.number - 1)
            return [Send(call.head, Lacking(call.number, call.line), keep=call.root)]
        self.doing, self.newest, self.using = call, call.number, own
        self.begun += 1
        if self.stock is not None:
            return self.stock.train(call.number, call.weights, call.lost, ("trained", call.number, self.begun))
        refs = {"weights": call.weights} if own is None else {"weights": call.weights, "own": own}
        refs |= {} if self.sharer is None else self.sharer.refs()
        numbers: dict[str, float | int | str] = {
            "round": call.number,
            "slot": self.slot,
            "steps": self.plan.local_steps,
            "prox_mu": self.plan.prox_mu,
            "without": self.blocks.without(call.root),
            **gained(UNSET if call.gains is UNSET else call.gains.get(self.slot, UNSET)),
        }
        return [Run("train", refs, ("trained", call.number, self.begun), numbers)]

    def _own(self, call: Call) -> Ref | None:
        """Own blocks for a call without them; None without any. A repeated round begins with the same blocks as the first time."""
        if self.basis != self.blocks.newest_whole(call.root):
            return None
        return self.grown if (call.root, call.number) > self.at else self.own

    def _trained(self, weights: Ref, grown: Ref | None, numbers: Numbers, now: float) -> list[Command]:
        call, own = self.doing, self.using
        if call is None:
            return []
        examples = int(numbers["examples"])
        era, used, told = (0, (), []) if self.stock is None else (self.stock.era, *self.stock.trained(examples))
        after = self._go_on(now)
        if after:  # the head has closed this round or begun it anew, so the update would not count
            return [Measure("updates", 1, "late"), *after]
        if self.blocks.deep:
            self.own, self.grown, self.at, self.basis = own, grown, (call.root, call.number), self.blocks.newest_whole(call.root)
        self.saved = max(self.saved + 1, call.number)
        if not examples:
            return [Save(self.saved), Send(call.head, NoContribution(call.number, call.line, "no rows to process", empty=True), latest=True), *told]
        given = self.member.give(call, weights, examples, Slots.of(self.slot), reported(numbers), (), era, used)
        return [Save(self.saved), *given, *told, Measure("loss", numbers["loss"])]

    def _go_on(self, now: float) -> list[Command]:
        call, self.doing, self.next, self.using, self.since = self.next, None, None, None, now
        return [] if call is None else self._begin(call)
