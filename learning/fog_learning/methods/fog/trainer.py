"""The trainer of fog: a node with data (protocol and ops: fog_learning.methods.fog.method)."""

from __future__ import annotations

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from fog_common.buffers import is_large
from fog_common.compat.backports import Self
from fog_common.runtime.machine import (
    Blob,
    Cancel,
    Command,
    Delivered,
    Event,
    Failed,
    Measure,
    Nearby,
    Numbers,
    Ran,
    Ref,
    Regrouped,
    Rewound,
    Run,
    Save,
    Send,
    Started,
    Waiting,
    Woke,
)
from fog_common.wire.control.slots import Slots
from fog_learning.compression.error_feedback import SentUpdate
from fog_learning.core.op import FINAL
from fog_learning.methods.fog.plan import Blocks, Plan
from fog_learning.protocols.offload.movement.messages import Flows, RowParcel, Used
from fog_learning.protocols.offload.movement.row_queue import RowQueue
from fog_learning.protocols.offload.sharing.messages import SharedSet
from fog_learning.protocols.offload.sharing.sharer import SampleSharer
from fog_learning.protocols.rounds.first_weights import gives_first_weights
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.rounds.local_steps import asked_steps, timed
from fog_learning.protocols.rounds.sampling import gained, reported
from fog_learning.protocols.rounds.timers import Alarm
from fog_learning.protocols.tree.channel import PLAIN_MEMBER, MemberChannel
from fog_learning.protocols.tree.compressed import CompressedMemberChannel
from fog_learning.protocols.tree.evaluation import EvaluationSums
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import Call, Lacking, NoContribution
from fog_learning.protocols.tree.secure import SecureMemberChannel

RowMessages = RowParcel | Used | Flows | SharedSet


def _sums(scores: Numbers | UnsetType) -> EvaluationSums | UnsetType:
    return EvaluationSums((scores,)) if scores else UNSET


class Leaf(Alarm, kw_only=True):
    """Trains on the weights of its head's newest call, one call at a time, and saves before it answers."""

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
    stock: RowQueue | None = None
    """Rows that arrive during the job and may move; None: the slot's rows are all here, and stay."""
    sharer: SampleSharer | None = None
    """Rows that nodes share; None: each trains on its own."""
    compressed: CompressedMemberChannel | UnsetType = field(default=UNSET, name="coding")
    """A part of `channel`."""
    state: LearnerState | UnsetType = UNSET
    scores: Numbers | UnsetType = UNSET
    """The evaluation of the weights of `doing` on the held-out rows."""

    @property
    def channel(self) -> MemberChannel | SecureMemberChannel:
        link = self.compressed or PLAIN_MEMBER
        return SecureMemberChannel(link, self.member.secure) if self.member.secure else link

    @gives_first_weights
    def react(self, event: Event, now: float) -> list[Command]:
        moved = [] if self.stock is None else self.stock.step(event, self.saved + 1)
        if any(isinstance(command, Save) for command in moved):
            self.saved += 1
        moved += [] if self.sharer is None else self.sharer.step(event)
        if isinstance(event, Delivered) and isinstance(event.message, RowMessages):
            return moved
        if self.state and self.doing and isinstance(event, Ran) and event.tag == ("trained", self.doing.number, self.begun):
            self.state.trained(event.refs)
        return [*moved, *self._react(event, now)]

    def _react(self, event: Event, now: float) -> list[Command]:
        match self.channel.receive(event, self.member, now):
            case Call() as call:
                return [*self.member.called(call), *self._called(call)]
            case list() as commands:
                return commands
        match event:
            case Started():
                self.since = now
            case Rewound(_, roster):
                self.since = now
                self.member.meet(peer for peer in roster if peer.slot == self.slot)
            case Regrouped(tree, tasks):
                self.member.regroup(tree, (peer for peer in tasks if peer.slot == self.slot))
            case Nearby(seconds):
                self.member.contacts = seconds
            case Delivered(sender, said) if not self.member.obeys(sender, said):
                return [Measure("updates", 1, "bad")]
            case Delivered(sender, said):
                return self.member.hear(sender, said, now)
            case Ran(("evaluated", _, begun), _, numbers) if begun == self.begun and self.doing:
                return self._evaluated(self.doing, numbers, now)
            case Ran(("encoded", _, begun)) if begun == self.begun and self.doing:
                return self._encoded(self.doing, self.channel.encoded(self.doing, event, now), now)
            case Ran(("trained", _, begun), refs, numbers, seconds) if begun == self.begun and self.doing:
                return self._trained(refs["weights"], refs.get("own"), timed(numbers, seconds, self.doing.steps), now)
            case Failed(("evaluated" | "trained" | "encoded" as what, _, begun), why) if begun == self.begun and self.doing is not None:
                call = self.doing
                self.newest = call.number - 1  # another call of this round tries again
                why = f"{'evaluation' if what == 'evaluated' else 'training'} failed: {why}"
                waiting = [Cancel((op, call.number, begun)) for op in ("trained", "encoded")] if what == "evaluated" else []
                return [*waiting, Send(call.head, NoContribution(call.number, call.line, why), latest=True), *self._go_on(now)]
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
        return self.member.waiting(now) or Waiting("the initial full model" if self.lacks else "the next round", since=self.since)

    def progress(self) -> int:
        return self.newest

    def stored(self) -> Self | None:
        """The checkpoint only tells which head has this round's update, so that no second cluster counts it."""
        if not self._repeatable:
            return None
        return replace(self, newest=self.newest - 1, member=self.member.without_models())

    @property
    def _repeatable(self) -> bool:
        """Whether a call is all that it takes to make the update again. Neighbours that average need it without a call."""
        stateful = self.stock or self.sharer or self.blocks.deep or (self.state and self.state.is_used)
        return self.channel.stateless and not stateful and self.member.call is not None and not self.member.call.d2d

    def _called(self, call: Call) -> list[Command]:
        if self.next is not None and self.next.head == call.head and (call.line, call.number) < (self.next.line, self.next.number):
            return []  # a copy of an older call, relayed by a slow neighbour
        match self.member.verdict(call, self.doing, self.newest):
            case "elsewhere":
                return self.member.elsewhere(call)
            case "again":
                self.newest, self.doing, self.next = call.number, None, None
                self.begun += 1
                return self.channel.answer(call, self.member)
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
        if sent := self.channel.repeat(call):
            self.newest = call.number
            return self._give(call, sent)
        self.doing, self.newest, self.using, self.scores = call, call.number, own, UNSET
        self.begun += 1
        if self.state:
            self.state.drop()
        refs = {"weights": call.weights} if own is None else {"weights": call.weights, "own": own}
        if call.evaluate is UNSET:
            return self._train(call, refs)
        state = self.state.before(call.root, call.number) if self.state else {}
        final = {FINAL: 1} if call.evaluate == "only" else {}
        evaluation = Run("evaluate_local", refs | state, ("evaluated", call.number, self.begun), {"slot": self.slot, "layers": "", **final})
        return [evaluation] if call.evaluate == "only" else [evaluation, *self._train(call, refs)]

    def _evaluated(self, call: Call, scores: Numbers, now: float) -> list[Command]:
        self.scores = scores
        if call.evaluate != "only":
            return []
        self.member.evaluation = _sums(scores)  # the head takes no answer without examples; here their number weighs nothing
        self.member.hold(call, call.weights, 1, Slots.of(self.slot), {})
        return [*self.channel.answer(call, self.member), *self._go_on(now)]

    def _train(self, call: Call, refs: dict[str, Ref]) -> list[Command]:
        if skipping := self.channel.skip(call, ("encoded", call.number, self.begun)):
            return [skipping]
        if self.stock is not None:
            return self.stock.train(call.number, call.weights, call.lost, ("trained", call.number, self.begun))
        refs |= {} if self.sharer is None else self.sharer.refs()
        refs |= self.state.begin(call.root, call.number) if self.state else {}
        numbers: dict[str, float | int | str] = {
            "round": call.number,
            "slot": self.slot,
            **asked_steps(call.steps, self.plan.nominal_steps),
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
        examples, tag = int(numbers["examples"]), ("encoded", call.number, self.begun)
        if encoding := self.channel.encode(call, weights, tag, examples, reported(numbers)):
            return [encoding]
        era, used, told = (0, (), []) if self.stock is None else (self.stock.era, *self.stock.trained(examples))
        after = self._go_on(now)
        if after:  # the head has closed this round or begun it anew, so the update would not count
            return [Measure("updates", 1, "late"), *after]
        if self.state:
            self.state.commit()
        if self.blocks.deep:
            self.own, self.grown, self.at, self.basis = own, grown, (call.root, call.number), self.blocks.newest_whole(call.root)
        self.saved = max(self.saved + 1, call.number)
        if not examples:
            return [Save(self.saved), Send(call.head, NoContribution(call.number, call.line, "no rows to process", empty=True), latest=True), *told]
        self.member.stamps, self.member.evaluation = UNSET, _sums(self.scores)
        self.member.hold(call, weights, examples, Slots.of(self.slot), reported(numbers), (), era, used)
        given = self.channel.answer(call, self.member)
        if self._repeatable and isinstance(call.weights, Blob) and is_large(call.weights.size):  # a spool would hold the last two in memory
            given = [replace(each, keep=None, latest=True) if isinstance(each, Send) else each for each in given]
        return [Save(self.saved), *given, *told, *self.channel.measure(numbers)]

    def _go_on(self, now: float) -> list[Command]:
        call, self.doing, self.next, self.using, self.since = self.next, None, None, None, now
        return [] if call is None else self._begin(call)

    def _encoded(self, call: Call, sent: SentUpdate, now: float) -> list[Command]:
        """An update that is late already is saved and not sent; it returns to the residual like any other that has not counted."""
        if self.state:
            self.state.commit()
        sent.rating, late = self.scores or {}, self.next is not None
        given = [Measure("updates", 1, "late")] if late else [*self._give(call, sent), *self.channel.measure(sent.numbers)]
        self.saved = max(self.saved + 1, call.number)
        return [Save(self.saved), *given, *self._go_on(now)]

    def _give(self, call: Call, sent: SentUpdate) -> list[Command]:
        self.member.stamps, self.member.evaluation = {str(self.slot): sent.stamp}, _sums(sent.rating)
        self.member.hold(call, sent.coded, sent.examples, Slots.of(self.slot), sent.numbers)
        return self.channel.answer(call, self.member)
