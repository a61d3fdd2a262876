"""The head of a cluster calls its members to a round and ends the round with one set of weights, averaged vertically or by d2d.

`round_call.py` keeps the round's Call, `update_intake.py` takes the updates, and `consensus_head.py` leads the averaging among the members.
Ops: those of strategies.commands, and `join` (like, slice0, slice1 …; without), which puts the slices of a d2d result together and checks it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import Literal

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Blob, Command, Event, Failed, Handle, Joined, Left, Measure, Peer, Ran, Ref, Waiting, Woke
from fog_common.wire.control.slots import Slots
from fog_learning.core.job_metrics import JobMetrics
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.protocols.rounds.quorum_and_deadline import Closing
from fog_learning.protocols.rounds.slow_members import Resting
from fog_learning.protocols.rounds.strikes import Strikes
from fog_learning.protocols.secure.channel import TOO_FEW, Abandoned, Broken, Opened, SecureServerChannel
from fog_learning.protocols.tree.channel import PLAIN_HEAD, HeadChannel
from fog_learning.protocols.tree.consensus_head import Agreement
from fog_learning.protocols.tree.evaluation import Evaluate, EvaluationSums
from fog_learning.protocols.tree.messages import (
    Agreed,
    Child,
    Contribution,
    Input,
    Lacking,
    Line,
    NoContribution,
    Ready,
    Said,
    Settled,
    Stuck,
    Unserved,
)
from fog_learning.protocols.tree.mode_choice import Chooser
from fog_learning.protocols.tree.round_call import Calling, Cohort, headed
from fog_learning.protocols.tree.secure import SecureHeadChannel
from fog_learning.protocols.tree.subtrees import Places
from fog_learning.protocols.tree.update_intake import Intake


class Awaited(Struct):
    """Lost members that head clusters. A round waits for their new instances for a while, because each stands for many nodes."""

    absent_s: float = 30.0
    """Seconds of the wait."""
    until: dict[str, float] = field(default_factory=dict)
    """Member -> job time until which the round waits for its new instance."""

    def lose(self, name: str, child: Child, now: float, conduct: Strikes) -> None:
        if child.heads and self.absent_s > 0.0 and not conduct.is_out(name):
            self.until = dict(sorted({**self.until, name: now + self.absent_s}.items()))

    def forget(self, now: float, back: Collection[str] = ()) -> None:
        """Wait no more for those whose time is over, nor for those that are back."""
        self.until = {name: until for name, until in self.until.items() if until > now and name not in back}


class ClusterHead(Struct):
    """State of one cluster, from the side of its parent. Methods return commands; the owner then reads `agreed` and `failed`."""

    me: str
    seed: int
    calling: Calling
    chooser: Chooser
    agreement: Agreement
    closing: Closing
    intake: Intake
    born: Line = (0, 0)
    """This instance's part of a Line, so that its epochs are newer than those of an earlier instance."""
    children: dict[str, Child] = field(default_factory=dict)
    phase: Literal["idle", "gathering", "averaging", "agreeing", "judging", "pulling", "joining"] = "idle"
    opening: int = 0
    """Number of rounds opened by this instance: a round may open again while ops of the first time still run."""
    without: str = ""
    """Blocks that the members' updates lack, separated by commas."""
    size_bytes: int = 0
    """Size of the weights; 0 = not known yet."""
    called: tuple[str, ...] = ()
    answers: dict[str, Input] = field(default_factory=dict)
    troubled: dict[str, str] = field(default_factory=dict)
    empty: tuple[str, ...] = ()
    """Members that head clusters without members."""
    awaited: Awaited = field(default_factory=Awaited)
    agreed: Agreed | None = None
    failed: str = ""
    metrics: JobMetrics | UnsetType = UNSET
    """With federated evaluation, in a job that chooses its metrics."""
    resting: Resting = field(default_factory=Resting)
    left_out: tuple[str, ...] = ()
    """Members that the open round would have called if they did not rest."""
    secure: SecureServerChannel | UnsetType = UNSET
    """A part of `channel`."""
    label: int | UnsetType = UNSET
    """With `secure`: of the checkpoint that will hold the masked sum."""

    @property
    def channel(self) -> HeadChannel | SecureHeadChannel:
        return SecureHeadChannel(self._links, self.secure) if self.secure else self._links

    @property
    def _links(self) -> HeadChannel:
        """The part of `channel` that carries calls and unmasked updates."""
        return self.intake.compressed or PLAIN_HEAD

    def saves_as(self, label: int) -> None:
        """Set the label of a checkpoint within the round, for a head that makes such checkpoints."""
        if self.label is not UNSET:
            self.label = label

    def copied(self) -> ClusterHead:
        """Return the head without models, for the replica of a checkpoint; no update of an open round has come at that time."""
        compressed = self.intake.compressed and replace(self.intake.compressed, base=None)
        return replace(self, calling=replace(self.calling, weights=None), intake=replace(self.intake, compressed=compressed))

    # -- members ---------------------------------------------------------------------------

    def meet(self, roster: tuple[Peer, ...], mine: tuple[str, ...]) -> None:
        """Take over the roster. mine: task ids of this cluster's members."""
        by_name, own = {peer.task: peer for peer in roster}, set(mine)
        for peer in roster:
            self.intake.places.meet(peer, peer.task in own)
        self.born = (by_name[self.me].since, by_name[self.me].incarnation, *self.born[2:]) if self.me in by_name else self.born
        self.children = {name: Child.of(by_name[name]) for name in sorted(mine) if self.intake.conduct.meet(by_name[name])}

    def renew(self, roster: tuple[Peer, ...], mine: tuple[str, ...], now: float) -> list[Command]:
        """Go on after a restart within a round; members may have joined or left meanwhile."""
        before, self.agreement.broken = self.children, []
        self.meet(roster, mine)
        self.awaited.forget(-math.inf, self.children)
        for name in before.keys() - self.children.keys():
            self.awaited.lose(name, before[name], now, self.intake.conduct)
            self._give_up(name, before[name])
        new = tuple(name for name in self.children if name not in self.called and (name not in before or not self.children[name].heads))
        if self.phase != "gathering":
            return []
        # call all members again: an earlier instance may have got further than the Save, and members follow the newest line
        self.calling.renew((*self.calling.line[: -len(self.born)], *self.born))
        self.answers = {}
        widened = self._widen(new) if new else []
        rest = tuple(name for name in self.missing() if name not in new)  # including members that the Save awaited and that are back
        return [*widened, *self._call_orphans(rest), *self._close_if_ready(now)]

    def regroup(self, tasks: tuple[Peer, ...], mine: Collection[Peer], now: float) -> None:
        """Drop the open round, and take the members of a new tree. The next round waits for heads that have not started yet."""
        self.intake.places = Places(self.me, self.intake.places.heads, rows=self.intake.places.rows)
        self.meet(tuple(peer for peer in tasks if peer.live), tuple(peer.task for peer in mine if peer.live))
        self.phase, self.awaited.until, self.agreement.epoch = "idle", {}, ()
        self.opening += 1
        for peer in mine:
            if not peer.live:
                self.awaited.lose(peer.task, Child.of(peer), now, self.intake.conduct)

    def on_the_move(self) -> None:
        """The members move: they average with those in range, and none can be relied on to pass weights on."""
        self.calling.downlink, self.agreement.contacts = "direct", self.agreement.contacts or {}

    def called_anew(self, above: Line) -> list[Command]:
        """The parent repeated its call with a newer line: call the members again that have not answered."""
        line = (*above, *self.born)
        if self.phase != "gathering" or line <= self.calling.line:
            return []
        self.calling.renew(line)
        return self._call_orphans(self.missing())

    def joined(self, peer: Peer, now: float) -> list[Command]:
        """A member joined, or is back as a new instance, whose part in a consensus is lost but whose input is not."""
        self._forget_masked(peer.task)
        return [*self._admit(peer, now), *self.handle(Joined(peer), now)]

    def _admit(self, peer: Peer, now: float) -> list[Command]:
        name = peer.task
        self.resting.joined(peer)
        self.calling.joined(name, was_interrupted=name in self.resting.stragglers)
        if not self.intake.conduct.meet(peer):
            return []
        lost = self._lost(name, now) if name in self.children and self.phase != "gathering" else []
        child = Child.of(peer)
        sampled = (
            child.heads and name not in self.calling.cohort.below and any(other not in (*self.called, *self.left_out) for other in self.children)
        )
        self.children = dict(sorted({**self.children, name: child}.items()))
        self.agreement.renewed(name)
        self.awaited.until.pop(name, None)
        if self.phase not in ("gathering", "agreeing"):
            return lost
        self.troubled.pop(name, None)
        self.empty = tuple(other for other in self.empty if other != name)
        self.calling.lost_by(name)
        if self.calling.d2d:
            self.answers.pop(name, None)
        if name in self.called:
            if self.phase == "gathering" and self.calling.relays(name):  # its old instance may not have passed the Call on
                return [*lost, *self._call_orphans(self.missing())]
            return lost if name in self.answers else [*lost, *self._call((name,))]
        if sampled and any(other in self.children for other in self.called):
            return lost
        if not self.resting.select([name]):
            self.left_out = tuple(sorted({*self.left_out, *self.calling.cohort.allowed([name], self.children)}))
            return [*lost, *self._close_if_ready(now)]
        return [*lost, *self._widen((name,))]

    def left(self, peer: Peer, now: float) -> list[Command]:
        """The table no longer has this member."""
        if self.phase == "gathering" and peer.task in self.missing():
            self._miss(peer.task, now)
        self.resting.left(peer)
        return [*self._remove(peer.task, now), *self.handle(Left(peer), now)]

    def _remove(self, task: str, now: float) -> list[Command]:
        self._forget_masked(task)
        if task not in self.children:
            return []
        child = self.children.pop(task)
        self.awaited.lose(task, child, now, self.intake.conduct)
        commands = self._lost(task, now)
        self._give_up(task, child)
        return commands

    def _give_up(self, name: str, child: Child) -> None:
        self.calling.lost = self.intake.give_up(child, self.calling.number, name in self.answers)

    def wakes_at(self) -> float | None:
        """Job time at which the owner must call woke(); None without a timer."""
        waited = [until for name, until in self.awaited.until.items() if name in self.missing()] if self.phase == "gathering" else []
        closes_at, ends_at = self.closing.wakes_at()
        times = [*waited, closes_at, ends_at if self.phase == "gathering" else None, self.channel.wakes_at()]
        return min((at for at in times if at is not None), default=None)

    def _lost(self, name: str, now: float) -> list[Command]:
        """Go on in the round after a member's instance is gone."""
        self.calling.lost_by(name)
        if self.calling.d2d and self.phase in ("gathering", "agreeing"):
            self.answers.pop(name, None)
        if self._agrees(name):
            return self._agree_without(name, now)
        if self.phase in ("judging", "pulling"):
            asked = self.agreement.lost(name, self.calling.number)
            return asked if self.agreement.intact else self._agree_without(name, now)
        if self.phase != "gathering":
            return []
        return [*(self._call_orphans(self.missing()) if self.calling.relays(name) else []), *self._close_if_ready(now)]

    def _widen(self, names: tuple[str, ...]) -> list[Command]:
        """Call more members to the round. Before the first answer this may switch between vertical and d2d; then all are called again."""
        if not (names := self.calling.cohort.allowed(names, self.children)):
            return []
        sites = {self.children[name].site for name in self.called if name in self.children}
        if self.calling.d2d and self.answers:
            names = tuple(name for name in names if self.children[name].site in sites)
        self.resting.wake(names)
        self.called, self.left_out = tuple(sorted({*self.called, *names})), tuple(name for name in self.left_out if name not in names)
        before = self.calling.d2d
        if not self.answers:
            self._decide()
        if self.calling.d2d != before:
            self.calling.holders, names = (), tuple(name for name in self.called if name in self.children)
        return self._call(names)

    def _call(self, names: tuple[str, ...]) -> list[Command]:
        return self.calling.give(names, self.children, self._links, self.intake.places)

    def _call_orphans(self, missing: Iterable[str]) -> list[Command]:
        return self._call(self.calling.orphans(missing, self.children))

    def _call_again(self, names: Iterable[str], base: Ref | None = None) -> list[Command]:
        """Send the Call directly, and not as `latest`, which would replace a Call that the member must pass on."""
        calls = {name: replace(self.calling.message(name), base=base) for name in names}
        return self._links.calls(calls, self.children, self.intake.places, latest=False)

    # -- a round opens ---------------------------------------------------------------------

    def open(
        self,
        number: int,
        root: int,
        above: Line,
        weights: Ref,
        now: float,
        cohort: Cohort = Cohort(),
        whole: bool = True,
        base: Ref | None = None,
        without: str = "",
        evaluate: Evaluate | UnsetType = UNSET,
    ) -> list[Command]:
        """Call the members to round `number`. above: line of the parent's call; cohort, whole, base, without, evaluate: see the fields."""
        self.calling.open(number, root, (*above, *self.born), weights, whole, base, cohort)
        self.without, self.calling.evaluate = without, evaluate
        self.opening += 1
        self.phase, self.agreed, self.failed = "gathering", None, ""
        self.intake.open()
        self.answers, self.troubled, self.empty = {}, {}, ()
        self.agreement.mend(sorted(self.children))
        self.agreement.members, self.agreement.settled, self.agreement.error = (), {}, 0.0
        self.awaited.forget(now)
        chosen = cohort.members(self.children, self.awaited.until, f"clusters/{self.seed}/{self.me}/{number}")
        self.resting.open(number, now)
        if evaluate == "only" or not self.resting.select(chosen):
            self.resting.wake(chosen)
        self.left_out = tuple(self.resting.left_out(chosen))
        self.called = tuple(name for name in chosen if name not in self.left_out)
        names = tuple(name for name in self.called if name in self.children)
        self._decide()
        self.closing.open(now, len(self.children), len(names))
        if self.calling.d2d and self.calling.downlink == "relay" and names:
            names = headed(names, f"first/{self.seed}/{self.me}/{number}")
        return self._call(names)

    @property
    def _size(self) -> int:
        return self.calling.weights.size if isinstance(self.calling.weights, Blob) else self.size_bytes

    def _decide(self) -> None:
        """Choose between vertical and d2d for the members called now."""
        calling, size, channel = self.calling, self._size, self.channel
        channel.reset()
        if any(map(channel.masks, self.children.values())):
            calling.d2d, self.chooser.why = False, "secure aggregation"
            return
        if calling.evaluate == "only":  # nothing is averaged
            calling.d2d = False
            return
        members = [self.children[name] for name in self.called if name in self.children]
        calling.d2d = self.chooser.decide(len(self.called), members, self.agreement, size, relay=calling.downlink == "relay")
        calling.defer_s = self.agreement.rules.stall_s + self.chooser.relay_s(members, size)

    # -- messages of members ---------------------------------------------------------------

    def hear(self, sender: str, message: Said, now: float) -> list[Command]:
        agreement, calling = self.agreement, self.calling
        match message:
            case Lacking(number, line) if calling.is_of(number, line) and self.phase != "idle" and calling.base is not None:
                return self._call_again([sender], calling.base) if sender in self.children else []
            case Unserved(number, line) if calling.is_of(number, line) and sender in self.called:
                calling.unserved(sender, now - self.closing.opened_at)
            case Ready() | Contribution(epoch=()):
                return self._answered(sender, message, now)
            case NoContribution(number, line, why, empty) if calling.is_of(number, line) and sender in self.called and sender not in self.answers:
                if empty:
                    self.empty = tuple(sorted({*self.empty, sender}))
                    return self._close_if_ready(now)
                return self._troubled(sender, why, now)
            case NoContribution(number, line, why) if calling.is_of(number, line) and self._agrees(sender):
                return self._troubled(sender, why, now)
            case Settled(epoch) if epoch == agreement.epoch and self._agrees(sender) and message.turn >= agreement.turns:
                if agreement.settle(sender, message):
                    self.phase = "judging"
                    return agreement.measure(calling.like, self.without)
            case Stuck(epoch, missing) if epoch == agreement.epoch and self._agrees(sender):
                agreement.stuck(sender, missing)
                return [Measure("broken_links", len(missing)), *self._agree(now)]
            case Contribution(epoch=epoch) if (
                epoch == agreement.epoch and self.phase == "pulling" and agreement.asked(sender, message.part, message.of)
            ):
                if agreement.take(agreement.parts[sender] if agreement.parts else message.part, message.weights):
                    return self._join()
        return []

    def _join(self) -> list[Command]:
        self.phase, like, tag = "joining", self.calling.like, ("joined", self.calling.number, self.opening)
        if not self.agreement.parts:
            return [self.agreement.join(like, tag, self.without)]
        return self.agreement.average({name: each.examples for name, each in self.answers.items()}, like, tag, self.without)

    def _agrees(self, name: str) -> bool:
        return self.phase == "agreeing" and name in self.agreement.members

    def _only_reports(self, name: str) -> bool:
        """Whether the member answers the call with Ready, and keeps its weights."""
        return self.calling.d2d or self.calling.evaluate == "only" or (name in self.children and self.channel.masks(self.children[name]))

    def _answered(self, sender: str, message: Ready | Contribution, now: float) -> list[Command]:
        calling = self.calling
        if sender not in self.children and self.channel.is_masked(message.slots):
            return []
        if message.number < calling.number or self.phase not in ("gathering", "agreeing"):
            self.resting.arrived_late(sender, message.number, now)
        if not calling.is_of(message.number, message.line) or sender not in self.called:
            return [Measure("updates", 1, "late")]
        trains = calling.evaluate != "only"
        if isinstance(message, Ready) != self._only_reports(sender):  # called before the switch between vertical and d2d
            return self._call_again([sender]) if self.phase in ("gathering", "agreeing") and sender not in self.answers else []
        calling.held_by(sender)
        if sender in self.answers:
            return [Measure("updates", 1, "repeated")]
        if self.phase not in ("gathering", "agreeing"):
            return [Measure("updates", 1, "late")]
        if trains and self.intake.is_outdated(message):
            return [Measure("updates", 1, "late")]
        if (why := self.intake.doubt(sender, message, self.children, self.answers, self.missing())) is not None:
            return self._refuse(sender, why, now) if why else []
        self.closing.arrived(now)
        self.troubled.pop(sender, None)
        self.empty = tuple(name for name in self.empty if name != sender)
        if trains:
            self.intake.hear(message, now - self.closing.opened_at)
        self.answers[sender] = Input(message.slots, message.examples, message.numbers, message.counts, message.evaluation)
        if isinstance(message, Ready):
            self.agreement.hear(sender, message.contacts, now)
        if self.phase == "agreeing":  # the member is back in time: the consensus begins again with it
            return self._agree(now)
        adding = [self._add(sender, message)] if isinstance(message, Contribution) else []
        return [*adding, *self._close_if_ready(now)]

    def _add(self, name: str, update: Contribution) -> Command:
        total, tag = Handle(f"sum{self.calling.number}-{self.opening}"), ("added", self.calling.number, self.opening, name)
        return self.intake.take(self._links, name, update, self.calling.like, total, tag, self.without)

    def _troubled(self, name: str, why: str, now: float) -> list[Command]:
        self.troubled[name] = why
        self.answers.pop(name, None)
        return [Measure("updates", 1, "troubled"), *(self._agree(now) if self._agrees(name) else self._close_if_ready(now))]

    def _refuse(self, name: str, why: str, now: float) -> list[Command]:
        out = self.intake.refuse(name, why)
        return [*self._troubled(name, f"its update was refused: {why}", now), *(self._remove(name, now) if out else [])]

    # -- a round closes --------------------------------------------------------------------

    def woke(self, now: float) -> list[Command]:
        return self.handle(Woke(), now) if self.channel.collecting else self._close_if_ready(now)

    def missing(self) -> tuple[str, ...]:
        """Members whose answer this round waits for: live ones, and awaited heads."""
        given = {*self.answers, *self.troubled, *self.empty}
        return tuple(name for name in self.called if (name in self.children or name in self.awaited.until) and name not in given)

    def deserted(self) -> bool:
        """Whether the round is open without a member that could answer, which includes a round whose updates were all refused."""
        return self.phase == "gathering" and not self._has_sum() and not self.missing()

    def _has_sum(self) -> bool:
        """Whether the answers make a result: masked updates do so only in a large enough group."""
        return len(self.answers) >= SMALLEST_GROUP or len(self.answers) > len(self._masked())

    def _close_if_ready(self, now: float) -> list[Command]:
        if self.phase != "gathering":
            return []
        self.awaited.forget(now)
        if (due := self.intake.due(self.missing())) is not None:
            return self._answered(*due, now)
        resting = tuple(name for name in self.left_out if name in self.children)
        live = sum(1 for name in self.called if name in self.children) + len(resting)  # a rest does not lower the quorum
        complete = not self.missing()
        if complete and resting and not self._suffices(live) and (calls := self._widen(resting)):
            return calls
        if self.closing.offer(now, len(self.answers), live, complete) != "open":
            return self._close(now)
        if complete and (honest := sorted(self.troubled.keys() - set(self.intake.refused))):
            self.phase, self.failed = "idle", f"{honest[0]}: {self.troubled[honest[0]]}"
        elif complete and (others := tuple(name for name in self.children if name not in self.called)):  # all members chosen for this round are gone
            return self._widen(others)
        return []

    def _suffices(self, live: int) -> bool:
        """Whether the round can do without the members that rest."""
        return len(self.answers) >= self.closing.required(live) and self._has_sum()

    def _miss(self, name: str, now: float) -> None:
        if self.intake.eras is None:  # rows that have moved to a resting member would never be trained on
            self.resting.miss(name, now)

    def _record_attendance(self, counted: Collection[str], now: float) -> None:
        """counted: the members whose updates are in the round's result."""
        for name in self.called:
            if name in counted:
                self.resting.forget(name)
            elif name in self.children and name not in self.troubled and name not in self.empty:
                self._miss(name, now)

    def _close(self, now: float) -> list[Command]:
        self.closing.close()
        masked = self._masked()
        if len(masked) >= SMALLEST_GROUP:
            self.phase = "averaging"
            return self.channel.collect(self.calling.number, (self.born[0], self.born[1]), self.label or 0, masked, now)
        if not self._has_sum():
            if self.troubled and not self.missing():
                name = min(self.troubled)
                self.phase, self.failed = "idle", f"too few {TOO_FEW}: {name}: {self.troubled[name]}"
            return []
        self.answers = {name: answer for name, answer in self.answers.items() if name not in masked}
        self._record_attendance(self.answers, now)
        return self._average(now)

    def _average(self, now: float) -> list[Command]:
        if self.calling.evaluate == "only":
            self._end(self.calling.like)
            return []
        if self.calling.d2d:
            return self._agree(now)
        self.phase = "averaging"
        return [self.intake.merge(self._links, self.calling.like, ("mean", self.calling.number, self.opening), self.without)]

    def ran(self, event: Ran) -> list[Command]:
        match event.tag:
            case ("mean" | "joined", _, opening) if opening == self.opening and self.phase in ("averaging", "joining"):
                self.size_bytes = int(event.numbers.get("bytes", self.size_bytes))
                self.intake.few = self.calling.number if event.numbers.get("median") else self.intake.few
                self._end(event.refs.get("weights") or self.agreement.slices[0])
            case tag if tag == self.agreement.tag and self.phase == "judging":
                self.agreement.error, self.agreement.measured = event.numbers["error"], event.numbers
                return self._judged()
        return []

    def op_failed(self, event: Failed, now: float) -> list[Command]:
        match event.tag:
            case ("added", _, opening, str() as name) if opening == self.opening:
                return self._refuse(name, event.why, now)
            case ("mean", _, opening) if opening == self.opening and not self.answers:  # every update was refused
                self.phase = "gathering"
                return self._close_if_ready(now)
            case ("part", str() as name, *epoch) if tuple(epoch) == self.agreement.epoch and self.phase == "joining":
                self.phase, self.opening = "agreeing", self.opening + 1
                return self._refuse(name, event.why, now)
            case ("joined", number, opening) if opening == self.opening and self.phase == "joining":
                if len(self.agreement.pulled) > 1 and not self.agreement.parts:  # ask one member for the whole, so that a wrong result has a name
                    self.phase = "pulling"
                    return self.agreement.pull(int(number), whole=True)
                self.phase = "agreeing"
                return self._refuse(self.agreement.pulled[0], event.why, now)
            case ("mean", _, opening) if opening == self.opening:
                self.phase, self.failed = "idle", f"averaging failed in round {self.calling.number}: {event.why}"
            case ("spread", _, *epoch) if tuple(epoch) == self.agreement.epoch:
                self.phase, self.failed = "idle", f"measuring the consensus error failed in round {self.calling.number}: {event.why}"
        return []

    def _end(self, weights: Ref) -> None:
        d2d = self.calling.d2d
        counted = [self.answers[name] for name in (self.agreement.members if d2d else sorted(self.answers))]
        agreed = Agreed.of(weights, counted, self.agreement.error, self.agreement.bound()) if d2d else Agreed.of(weights, counted, None)
        self.agreed = replace(agreed, numbers=agreed.numbers | self.channel.totals(self.answers.values()))
        if self.intake.kept:
            each = sorted(((model, self.answers[name]) for name, (model, _) in self.intake.kept.items()), key=lambda pair: pair[1].slots.members)
            self.agreed = replace(self.agreed, each=tuple(each))
        self.phase, self.calling.weights = "idle", None
        self.intake.open()
        self.agreement.clear()

    def evaluation(self) -> EvaluationSums | UnsetType:
        """Add up the members' evaluations of the weights with which the ended round began; UNSET if it asked for none."""
        if self.calling.evaluate is UNSET:
            return UNSET
        return EvaluationSums.total(((each.slots, each.evaluation) for _, each in sorted(self.answers.items())), self.metrics)

    # -- masked updates: the channel collects their sum ------------------------------------

    def handle(self, event: Event, now: float) -> list[Command]:
        """Give an event to the channel, and go on with the round if that has ended the sum."""
        like = None if self.calling.evaluate == "only" else self.calling.weights
        commands, outcome = self.channel.handle(event, self.children, like, now)
        match outcome:
            case Opened():
                commands += self._summed(outcome, now)
            case Abandoned(dropped):
                commands += self._gather_again(dropped, now)
            case Broken(reason):
                self.phase, self.failed = "idle", f"secure aggregation failed: {reason}"
        return commands

    def _masked(self) -> dict[str, Input]:
        channel = self.channel
        return {name: answer for name, answer in self.answers.items() if channel.is_masked(answer.slots)}

    def _forget_masked(self, name: str) -> None:
        """A masked update stays on its node, so it is gone with the member's instance."""
        if self.phase == "gathering" and name in self.answers and self.channel.is_masked(self.answers[name].slots):
            del self.answers[name]

    def _gather_again(self, dropped: dict[str, str], now: float) -> list[Command]:
        """Too many members have dropped out of the sum: call all trainers that are not ready."""
        self.phase = "gathering"
        for name in [name for name in self.answers if name in dropped or name not in self.children]:
            self._forget_masked(name)
        self.troubled |= {name: reason for name, reason in dropped.items() if reason}
        trainers = [name for name, child in self.children.items() if not child.heads and name not in self.left_out]
        self.called = tuple(sorted({*self.called, *trainers}))
        return [*self._call_again(name for name in self.missing() if name in self.children), *self._close_if_ready(now)]

    def _summed(self, opened: Opened, now: float) -> list[Command]:
        """Count the sum as one input, under the name of its first member."""
        masked, first = self._masked(), opened.members[0]
        slots = Slots.of(*(masked[name].slots.members[0] for name in opened.members))
        examples = sum(masked[name].examples for name in opened.members)
        evaluation = EvaluationSums((opened.metrics.evaluation,)) if opened.metrics.evaluation else UNSET
        heads = {name: answer for name, answer in self.answers.items() if name not in masked}
        self.troubled |= opened.declined
        self._record_attendance({*heads, *opened.members}, now)
        self.answers = heads | {first: Input(slots, examples, opened.metrics.training, evaluation=evaluation)}
        if heads and opened.weights is not None:
            mean = Contribution(self.calling.number, self.calling.line, opened.weights, examples, slots)
            return [self._add(first, mean), *self._average(now)]
        self._end(opened.weights or self.calling.like)
        assert self.agreed is not None
        self.agreed = replace(self.agreed, members=len(opened.members))
        return []

    # -- d2d: the members agree ------------------------------------------------------------

    def _agree(self, now: float) -> list[Command]:
        """Begin a new epoch from the inputs of all ready members; without any, gather again."""
        examples = {name: self.answers[name].examples for name in sorted(self.answers) if name in self.children}
        if not examples:
            self.phase, self.answers, self.calling.holders = "gathering", {}, ()  # members that answered too late are called again
            return [*self._call_orphans(self.missing()), *self._close_if_ready(now)]
        self.phase = "agreeing"
        share_s = self.chooser.costs.d2d_latency_s + self._size / self.chooser.costs.d2d_bytes_s
        return self.agreement.begin(examples, (*self.calling.line, *self.born), self.calling.number, now, share_s)

    def _agree_without(self, name: str, now: float) -> list[Command]:
        """The consensus has lost a member. One that heads a cluster is waited for, as it is before a consensus."""
        if name not in self.awaited.until:
            return self._agree(now)
        self.phase, self.answers = "gathering", {other: each for other, each in self.answers.items() if other in self.children}
        return [*self._call_orphans(self.missing()), *self._close_if_ready(now)]

    def _judged(self) -> list[Command]:
        if more := self.agreement.more():
            self.phase = "agreeing"
            return more
        self.phase = "pulling"
        return [Measure("consensus_error", self.agreement.error), *self.agreement.pull(self.calling.number)]

    def note(self) -> str:
        """'vertical: reason' or 'd2d: reason' ('' before the first round), and what is to say of refused updates."""
        how = f"{'d2d' if self.calling.d2d else 'vertical'}: {self.chooser.why}" if self.chooser.why else ""
        resting = self.resting.note(self.children, self.intake.conduct.nodes, self.closing.stragglers, may_accept=False)
        return "; ".join(filter(None, (how, self.channel.note(), self.intake.note(), resting, self.channel.problems())))

    def waiting(self) -> Waiting | None:
        if waiting := self.channel.waiting(self.deserted(), len(self.answers), self.empty, self.closing.opened_at):
            return waiting
        match self.phase:
            case "gathering" if not self.missing() and not self.answers:
                return Waiting("members", 0, 1, (), self.closing.opened_at)
            case "gathering":
                who, have = self.missing(), len(self.answers)
                what, until = "ready members" if self.calling.d2d else "updates", self.closing.until(have, have + len(who))
                return Waiting(what, have, have + len(who), who, self.closing.opened_at, until)
            case "agreeing" | "pulling":
                return self.agreement.waiting(self.phase == "pulling", self.closing.opened_at)
        return None
