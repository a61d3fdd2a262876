"""The star with secure aggregation. A trainer's Update only says that it is ready; weights and metrics follow in the channel, masked."""

from __future__ import annotations

from msgspec import field
from msgspec.structs import asdict, replace

from fog_common.runtime.machine import (
    Blob,
    Command,
    Event,
    Joined,
    Left,
    Machine,
    Measure,
    Numbers,
    Peer,
    Ref,
    RoundRecord,
    Send,
    Waiting,
    WakeAt,
    Woke,
)
from fog_common.wire.control.slots import Slots
from fog_learning.compression.channel import PLAIN_CLIENT, ClientChannel
from fog_learning.core.evaluation_sums import OWN, federated_numbers
from fog_learning.job.privacy import SMALLEST_GROUP, SecureAggregation
from fog_learning.protocols.rounds.closing import Closing
from fog_learning.protocols.secure.channel import CUT, TOO_FEW, Abandoned, Broken, Opened, SecureClientChannel, SecureServerChannel, without_loss
from fog_learning.protocols.secure.messages import Metrics, OwnUpdate
from fog_learning.protocols.star.messages import Update
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.trainer import Called, Trainer


def secured(machine: Machine, section: SecureAggregation) -> Machine:
    """Return the secure form of a new server or trainer, and any other machine as it is."""
    if isinstance(machine, Server):
        return SecureServer(**asdict(machine), secure=SecureServerChannel(section.bound, Closing(machine.stragglers)))
    if isinstance(machine, Trainer):
        return SecureTrainer(**asdict(machine), secure=SecureClientChannel(machine.slot, section.bound))
    return machine


class SecureServer(Server, kw_only=True):
    secure: SecureServerChannel
    instance: tuple[int, int] = (0, 0)
    metrics: Metrics = field(default_factory=Metrics)
    """Of the last sum."""

    def _step(self, event: Event, now: float) -> list[Command]:
        if self.secure.concerns(event):
            return self._after(self.secure.handle(event, self.weights if self.round <= self.ledger.rounds else None, now), now)
        was_busy, commands = self.secure.busy, super()._step(event, now)
        match event if was_busy else None:
            case Joined(peer):
                commands += self.secure.joined(peer.task)
            case Left(peer, False):
                commands += self._after(self.secure.left(peer.task, now), now)
            case Woke():
                commands += self._after(self.secure.woke(now), now)
        return commands

    def waiting(self, now: float) -> Waiting | None:
        if self.phase == "open" and len(self.tally.answers) < SMALLEST_GROUP and self._all_answered():
            who = tuple(task for slot, task in self.trainers.owners.items() if slot not in self.heard[self.round])
            return Waiting(TOO_FEW, len(self.tally.answers), SMALLEST_GROUP, who, self.closing.opened_at)
        return self.secure.waiting() or super().waiting(now)

    def note(self) -> str:
        return "; ".join(filter(None, (super().note(), self.secure.note())))

    # -- who is ready ----------------------------------------------------------------------

    def _meet(self, roster: tuple[Peer, ...]) -> None:
        self.instance = next(((peer.since, peer.incarnation) for peer in roster if peer.role == "server"), self.instance)
        super()._meet(roster)

    def _admit(self, peer: Peer) -> bool:
        self._not_ready(peer.slot)
        return super()._admit(peer)

    def _give_up(self, slot: int) -> None:
        self._not_ready(slot)
        super()._give_up(slot)

    def _goes_on(self, peer: Peer) -> bool:
        """It may have reported that it is ready while it did not count as live."""
        return False

    def _not_ready(self, slot: int) -> None:
        """An update stays on its node, so it is gone with the trainer's instance."""
        if self.phase == "open" and self.heard[self.round].pop(slot, False):
            self.tally.answers = [answer for answer in self.tally.answers if slot not in answer.slots]

    def _trains(self, update: Update) -> bool:
        return False

    def _hear(self, update: Update, now: float) -> list[Command]:
        task = self.trainers.owners[slot := update.slots.members[0]]
        if task not in self.trainers.live:
            return [Measure("updates", 1, "late")]
        if update.round <= self.ledger.rounds and (why := self.strikes.overstated(task, update.examples)):
            return [Measure("updates", 1, "bad"), *self._refuse(slot, why, update.round, now)]
        return super()._hear(
            Update(update.round, None, update.examples if update.round <= self.ledger.rounds else 0, update.slots, {}, update.branch), now
        )

    def _all_answered(self) -> bool:
        return all(map(self._answered, self.trainers.called.values()))

    def _close_if_ready(self, now: float) -> list[Command]:
        if self.phase != "open" or len(self.tally.answers) >= SMALLEST_GROUP:
            return super()._close_if_ready(now)
        if not self._all_answered():
            return []
        if self.tally.troubled and len(self.trainers.owners) - len(self.tally.troubled) < SMALLEST_GROUP:
            return self.ledger.fail(f"round {self.round} has too few {TOO_FEW}: {self.tally.first_trouble}")
        return self.trainers.widen(self._call())

    # -- the secure sum --------------------------------------------------------------------

    def _close(self, now: float) -> list[Command]:
        self.closing.close()
        self.phase = "averaging"
        ready = {self.trainers.owners[slot]: (slot, answer.examples) for answer in self.tally.answers for slot in answer.slots}
        return self._after(self.secure.close(self.round, self.instance, self.round - 1, ready, now), now)

    def _after(self, commands: list[Command], now: float) -> list[Command]:
        match self.secure.take_outcome():
            case Opened() as opened:
                return [*commands, *self._opened(opened, now)]
            case Abandoned(dropped):
                return [*commands, *self._call_again(dropped, now)]
            case Broken(why):
                return self.ledger.fail(f"secure aggregation failed in round {self.round}: {why}")
        return commands if (at := self.secure.wakes_at()) is None else [*commands, WakeAt(at)]

    def _call_again(self, dropped: dict[str, str], now: float) -> list[Command]:
        self.phase, self.heard[self.round] = "open", {slot: True for answer in self.tally.answers for slot in answer.slots}
        for slot, task in self.trainers.owners.items():
            if task in dropped or task not in self.trainers.live:
                self._not_ready(slot)
            if why := dropped.get(task):
                self.tally.troubled[slot] = why
        calls = [Send(task, self._call(), latest=True) for task, slot in self.trainers.called.items() if not self._answered(slot)]
        return [*calls, *self._close_if_ready(now)]

    def _opened(self, opened: Opened, now: float) -> list[Command]:
        assert self.weights is not None
        self.metrics, members = opened.metrics, set(opened.members)
        self.tally.troubled |= {slot: opened.declined[task] for slot, task in self.trainers.owners.items() if task in opened.declined}
        self.tally.answers = counted = [
            replace(answer, numbers=self.metrics.training)
            for answer in self.tally.answers
            if self.trainers.owners[answer.slots.members[0]] in members
        ]
        if opened.weights is None:
            return self._evaluated(self.ledger.rounds, self._federated())
        if self.strategy is None:
            return self._averaged({"weights": opened.weights}, now)
        return [
            self.strategy.step(
                self.weights, opened.weights, ("weights", self.round), self.round, len(counted), sum(each.examples for each in counted)
            )
        ]

    def _federated(self) -> Numbers:
        numbers = federated_numbers({0: self.metrics.evaluation}, self.ledger.metrics)
        return {name: value for name, value in numbers.items() if not name.startswith(OWN)}

    def _recorded(self, record: RoundRecord) -> RoundRecord:
        return replace(record, numbers={**record.numbers, CUT: self.metrics.training[CUT]}) if CUT in self.metrics.training else record


class SecureTrainer(Trainer, kw_only=True):
    secure: SecureClientChannel
    base: Ref | None = None
    """The weights from which the running round began."""
    ready: Update | None = None
    """Stands for the update that the channel holds."""

    @property
    def channel(self) -> ClientChannel:
        """Only models may be compressed."""
        return PLAIN_CLIENT

    def step(self, event: Event, now: float) -> list[Command]:
        commands = self.secure.handle(event)
        return without_loss(super().step(event, now)) if commands is None else commands

    def _called(self, call: Called) -> list[Command]:
        if self.secure.update and self.ready and (self.ready.round, self.ready.branch) == (call.round.number, call.round.branch):
            return [Send(call.sender, self.ready)]
        return super()._called(call)

    def _work(self, call: Called, model: Ref) -> list[Command]:
        self.secure.release()
        self.base = model
        return super()._work(call, model)

    def _is_frugal(self, model: Ref) -> bool:
        return False

    def _outgoing(self, update: Update) -> Update:
        base, self.base = self.base, None
        assert base is not None
        model = base.digest if isinstance(base, Blob) and self.compressed is None else update.branch
        self.secure.hold(OwnUpdate(update.round, model, update.examples, Metrics(update.numbers, update.rating)), update.weights, base)
        self.ready = Update(update.round, None, update.examples, Slots.of(self.slot), {}, update.branch)
        return self.ready
