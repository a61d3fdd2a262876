"""A cluster with secure aggregation. Its trainers only report that they are Ready, and their masked sum then counts as one input.

Members that head clusters themselves send their means as usual.
"""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Event, Handle, Peer, Ref, Send, Waiting
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation_sums import credible
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.protocols.secure.channel import CUT, TOO_FEW, Abandoned, Broken, Opened, SecureClientChannel, SecureServerChannel
from fog_learning.protocols.secure.messages import Metrics, OwnUpdate
from fog_learning.protocols.tree.evaluation import EvaluationSums
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.member import ClusterMember, Heard
from fog_learning.protocols.tree.messages import Call, Contribution, Input, NoContribution, Passed, PassOn, Ready


class SecureHead(ClusterHead, kw_only=True):
    secure: SecureServerChannel
    label: int = 0
    """Of the owner's next checkpoint within a round; the owner sets it."""

    def handle(self, event: Event, now: float) -> list[Command]:
        """Take an event that concerns the channel."""
        return self._after(self.secure.handle(event, None if self.calling.evaluate == "only" else self.calling.weights, now), now)

    def joined(self, peer: Peer, now: float) -> list[Command]:
        self._not_ready(peer.task)
        return [*self.secure.joined(peer.task), *super().joined(peer, now)]

    def left(self, task: str, now: float) -> list[Command]:
        self._not_ready(task)
        return [*super().left(task, now), *self._after(self.secure.left(task, now), now)]

    def woke(self, now: float) -> list[Command]:
        return self._after(self.secure.woke(now), now) if self.secure.busy else super().woke(now)

    def wakes_at(self) -> float | None:
        return self.secure.wakes_at() if self.secure.busy else super().wakes_at()

    def deserted(self) -> bool:
        return self.phase == "gathering" and not self.missing() and not self._can_close()

    def waiting(self) -> Waiting | None:
        if self.deserted() and (self.answers or self.empty):
            return Waiting(f"a cluster with enough {TOO_FEW}", len(self.answers), SMALLEST_GROUP, self.empty, self.closing.opened_at)
        return self.secure.waiting() or super().waiting()

    def note(self) -> str:
        return "; ".join(filter(None, (super().note(), self.secure.note())))

    def _decide(self) -> None:
        """A round opens, or has no answer yet."""
        self.secure.reset()
        if all(child.heads for child in self.children.values()):
            super()._decide()
        else:
            self.calling.d2d, self.chooser.why = False, "secure aggregation"

    def _answered(self, sender: str, message: Ready | Contribution, now: float) -> list[Command]:
        return super()._answered(sender, message, now) if sender in self.children or len(message.slots) > 1 else []

    def _only_reports(self, name: str) -> bool:
        return super()._only_reports(name) or (name in self.children and not self.children[name].heads)

    def _trainers(self) -> dict[str, Input]:
        """Return those that are ready. The input of a head has at least SMALLEST_GROUP slots."""
        return {name: answer for name, answer in self.answers.items() if len(answer.slots) == 1}

    def _not_ready(self, name: str) -> None:
        """An update stays on its node, so it is gone with the trainer's instance."""
        if self.phase == "gathering" and name in self._trainers():
            del self.answers[name]

    def _can_close(self) -> bool:
        return len(self.answers) >= SMALLEST_GROUP or len(self.answers) > len(self._trainers())

    def _suffices(self, live: int) -> bool:
        return super()._suffices(live) and self._can_close()

    def _close(self, now: float) -> list[Command]:
        self.closing.close()
        ready = {name: (answer.slots.members[0], answer.examples) for name, answer in self._trainers().items()}
        if len(ready) >= SMALLEST_GROUP:
            self.phase = "averaging"
            return self.secure.close(self.calling.number, (self.born[0], self.born[1]), self.label, ready, now)
        if self._can_close():
            self.answers = {name: answer for name, answer in self.answers.items() if name not in ready}
            return super()._close(now)
        if self.troubled and not self.missing():
            name = min(self.troubled)
            self.phase, self.failed = "idle", f"too few {TOO_FEW}: {name}: {self.troubled[name]}"
        return []

    def _after(self, commands: list[Command], now: float) -> list[Command]:
        match self.secure.take_outcome():
            case Opened() as opened:
                return [*commands, *self._opened(opened, now)]
            case Abandoned(dropped):
                return [*commands, *self._call_again(dropped, now)]
            case Broken(why):
                self.phase, self.failed = "idle", f"secure aggregation failed: {why}"
        return commands

    def _call_again(self, dropped: dict[str, str], now: float) -> list[Command]:
        self.phase = "gathering"
        for name in [name for name in self.answers if name in dropped or name not in self.children]:
            self._not_ready(name)
        self.troubled |= {name: why for name, why in dropped.items() if why}
        self.called = tuple(sorted({*self.called, *(name for name, child in self.children.items() if not child.heads and name not in self.left_out)}))
        return [*(Send(name, self.calling.message(name)) for name in self.missing() if name in self.children), *self._close_if_ready(now)]

    def _opened(self, opened: Opened, now: float) -> list[Command]:
        trainers, first, calling = self._trainers(), opened.members[0], self.calling
        slots, examples = (
            Slots.of(*(trainers[name].slots.members[0] for name in opened.members)),
            sum(trainers[name].examples for name in opened.members),
        )
        evaluation = EvaluationSums((opened.metrics.evaluation,)) if opened.metrics.evaluation else UNSET
        heads = {name: answer for name, answer in self.answers.items() if name not in trainers}
        self.troubled |= opened.declined
        self._record_attendance({*heads, *opened.members}, now)
        self.answers = heads | {first: Input(slots, examples, opened.metrics.training, evaluation=evaluation)}
        if heads and opened.weights is not None:
            mean, total = Contribution(calling.number, calling.line, opened.weights, examples, slots), Handle(f"sum{calling.number}-{self.opening}")
            return [self.intake.take(first, mean, calling.like, total, ("added", calling.number, self.opening, first), ""), *self._average(now)]
        self._end(opened.weights or calling.like)
        assert self.agreed is not None
        self.agreed = replace(self.agreed, members=len(opened.members))
        return []

    def _end(self, weights: Ref) -> None:
        """The cut values of the clusters add up, while all other metrics are means."""
        super()._end(weights)
        assert self.agreed is not None
        if cut := sum(count for answer in self.answers.values() if credible(count := answer.numbers.get(CUT, 0.0), 0.0)):
            self.agreed = replace(self.agreed, numbers={**self.agreed.numbers, CUT: cut})


class SecureMember(ClusterMember, kw_only=True):
    """A trainer, which gives its update to the channel alone."""

    secure: SecureClientChannel

    def give_again(self, call: Call) -> list[Command]:
        if call.d2d or call.model:
            why = "secure aggregation needs a cluster that is vertical and not compressed"
            return [Send(call.head, NoContribution(call.number, call.line, why, empty=True), latest=True)]
        metrics = Metrics(self.numbers, self.evaluation.parts[0] if self.evaluation else {})
        self.secure.hold(OwnUpdate(call.number, self.base, self.examples, metrics), None if call.evaluate == "only" else self.weights, call.weights)
        return [Send(call.head, Ready(call.number, call.line, self.examples, self.slots), keep=call.root)]

    def hear(self, sender: str, message: Heard, now: float) -> list[Command]:
        """It passes models on, but never averages with its neighbours."""
        return super().hear(sender, message, now) if isinstance(message, Passed | PassOn) else []
