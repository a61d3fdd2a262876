"""The root of asynchronous fog: a buffered server whose trainers are the members of the root's cluster."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Delivered, Event, Joined, Left, Measure, Peer, Rewound, RoundRecord, Run, Send, Started
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import FEW
from fog_learning.core.evaluation_sums import credible, weighted_mean
from fog_learning.methods.fog.asynchronous.messages import ClusterEmpty, ClusterUpdate
from fog_learning.protocols.buffered.messages import EvaluationAnswer, TurnUpdate
from fog_learning.protocols.buffered.server import BufferServer, SlotUpdate
from fog_learning.protocols.tree.messages import BOUND
from fog_learning.protocols.tree.subtrees import Places


class Contents(Struct, frozen=True, array_like=True):
    """What the root knows of a member's newest update besides its change."""

    slots: Slots
    version: int
    consensus_error: float | None
    consensus_bound: float = 0.0


class AsyncRoot(BufferServer, kw_only=True):
    """The members are numbered in the order in which they appear. What the base class calls a slot is such a number here."""

    places: Places
    members: dict[str, int] = field(default_factory=dict)
    """Task -> its number, for all members so far."""
    online: dict[int, str] = field(default_factory=dict)
    """Slot -> task, of the live trainers, in whatever cluster."""
    contents: dict[int, Contents] = field(default_factory=dict)
    """By member."""
    last_counted: dict[int, int] = field(default_factory=dict)
    """Slot -> the newest version from which a training of it has counted."""
    resting: dict[int, int] = field(default_factory=dict)
    """Member that no round waits for -> the version from which it could make no update that counts."""
    retried: dict[int, int] = field(default_factory=dict)
    """Member -> the last version that it was sent for a second time."""

    def _react(self, event: Event, now: float) -> list[Command]:
        commands: list[Command] = []
        match event:
            case Started(roster) | Rewound(_, roster):
                self.online, self.resting = {}, {}
                members = [member for peer in roster if (member := self._see(peer))]
                commands = super()._react(replace(event, roster=tuple(members)), now)
            case Joined(peer):
                self.retried = {}
                if member := self._see(peer):
                    commands = super()._react(Joined(member), now)
                else:
                    self._lose(peer.task)  # it may have moved below a head
                    commands = self._ask_below(peer)
            case Left(peer, False):
                self.online.pop(peer.slot, None)
                self._lose(peer.task)
            case Left():
                pass
            case Delivered(sender, ClusterUpdate() as said) if sender in self.members and not self.conduct.is_out(sender):
                commands = self._hear_cluster(sender, said, now)
            case Delivered(sender, ClusterEmpty(turn, version)) if sender in self.members:
                self._hear_empty(self.members[sender], turn, version)
            case Delivered(sender, EvaluationAnswer() as answer) if self.evaluations:
                slot = next((slot for slot, task in self.online.items() if task == sender), None)
                commands = [] if slot is None else self.evaluations.hear(slot, sender, answer)
            case Delivered(_, ClusterUpdate() | TurnUpdate()):
                commands = [Measure("updates", 1, "bad")]
            case _:
                commands = super()._react(event, now)
        return [*map(self._for_strategy, commands), *self._recall()]

    def _see(self, peer: Peer) -> Peer | None:
        """Note a live task. Returns it as a trainer of the base class if it is a member."""
        if peer.role not in ("aggregator", "trainer"):
            return None
        mine = peer.parent in (self.places.me, "")
        self.places.meet(peer, mine)
        if peer.slot >= 0:
            self.online[peer.slot] = peer.task
        return replace(peer, role="trainer", slot=self.members.setdefault(peer.task, len(self.members)), examples=0) if mine else None

    def _lose(self, task: str) -> None:
        if task in self.members:
            self.turns.lose(self.members[task])

    def _name(self, slot: int) -> str:
        return self.turns.of[slot].task

    # -- updates ---------------------------------------------------------------------------

    def _hear_cluster(self, sender: str, said: ClusterUpdate, now: float) -> list[Command]:
        member, update, version = self.members[sender], said.update, said.update.base.version
        if self._is_open and self.turns.expects(member, update):
            foreign = self.places.foreign(sender, said.slots)
            self.places.left = {slot: rest for slot, names in self.places.left.items() if (rest := tuple(n for n in names if n != sender))}
            if update.examples > (most := self.places.most(said.slots)):
                self.turns.end(member)
                return self._refuse(member, f"it claims {update.examples} examples, its nodes have {most}")
            if foreign or self._repeats(said.slots, version):  # no strike: an honest head may know less of a slot's moves than the root
                self.turns.end(member)
                self.resting[member] = version
                self.channel.count(member, update)  # otherwise its sender may offer it again with the next update
                return [Measure("updates", 1, "repeated")]
            error, bound = (each if credible(each, 0.0) else None for each in (said.consensus_error, said.consensus_bound))
            self.contents[member] = Contents(said.slots, version, error, bound or error or 0.0)
        return super()._react(Delivered(sender, update), now)

    def _repeats(self, slots: Slots, version: int) -> bool:
        """Whether another update may hold the training of one of these slots from this version, because the slot has changed its cluster."""
        waiting = (self.contents[member] for member in (*self.buffer, *self.unchecked))
        return any(self.last_counted.get(slot, -1) >= version for slot in slots) or any(
            each.version == version and each.slots & slots for each in waiting
        )

    def _hear_empty(self, member: int, number: int, version: int) -> None:
        turn = self.turns.of[member]
        if member in self.turns.training and (number, version) == (turn.number, turn.bases[-1].version):
            del self.turns.training[member]
            self.resting[member] = version

    def _recall(self) -> list[Command]:
        """Invite resting members that have trainers: with a newer model, or once more with the same if nothing else could close the round."""
        if not self.resting:
            return []
        busy = {*self.turns.training, *self.buffer, *self.unchecked}
        self.resting = {member: version for member, version in self.resting.items() if member in self.turns.live and member not in busy}
        newest = self.base.version
        due = [member for member, version in self.resting.items() if version < newest or (not busy and self.retried.get(member) != newest)]
        staffed = {self._member_of(slot) for slot in self.online} if due else set()
        due = [member for member in due if member in staffed]
        self.retried |= {member: newest for member in due if self.resting[member] == newest}
        return self._invite(due)

    def _member_of(self, slot: int) -> int:
        """The member that has the slot below it; -1 if the root has not seen that member yet."""
        return self.members.get(self.places.member(slot), -1)

    # -- rounds ----------------------------------------------------------------------------

    def _for_strategy(self, command: Command) -> Command:
        """Tell the job's strategy of slots, not of members, as the synchronous root does. A cluster's update has no slot."""
        if not isinstance(command, Run) or command.op != "aggregate":
            return command
        below = [self.contents[member].slots for member in sorted(arrival.slot for arrival in self._taken)]
        slots = {f"slot{i}": each.members[0] if len(each) == 1 else -1 for i, each in enumerate(below) if f"slot{i}" in command.numbers}
        return replace(command, numbers={**command.numbers, **slots, "count": sum(map(len, below))})

    def _record(self, arrivals: list[SlotUpdate], now: float) -> RoundRecord:
        """Count the slots of the round's updates, and name them in its record. If the order has no room for all, it names one of each update."""
        record, contents = super()._record(arrivals, now), [self.contents[arrival.slot] for arrival in arrivals]
        for each in contents:
            self.last_counted |= {slot: max(each.version, self.last_counted.get(slot, 0)) for slot in each.slots}
        slots, busy = {slot for each in contents for slot in each.slots}, record.unchosen
        later = [slot for slot in self.online if slot not in slots and (member := self._member_of(slot)) >= 0 and Slots.in_bits(member, busy)]
        errors = [each.consensus_error for each in contents if each.consensus_error is not None]
        bound = self.settings.server_lr * weighted_mean((each.update.examples, self.contents[each.slot].consensus_bound) for each in arrivals)
        order = [[(slot, turn, version) for slot in self.contents[member].slots] for member, turn, version in record.order]
        most = FEW if sum(map(len, order)) <= FEW else 1
        return replace(
            record,
            numbers={**record.numbers, "slots": float(len(slots)), **({"consensus_error": max(errors), BOUND: bound} if errors else {})},
            slots=Slots.of(*slots).bits(),
            unchosen=Slots.of(*later).bits(),
            order=tuple(entry for entries in order for entry in entries[:most]),
        )

    # -- federated evaluation --------------------------------------------------------------

    @property
    def _evaluators(self) -> dict[int, str]:
        return self.online

    def _evaluate(self, number: int, now: float) -> list[Command]:
        """Send the model to each live member once, in place of the trainers below it."""
        live = self.turns.tasks(self.turns.live)
        via = {task: live.get(self._member_of(slot), task) for slot, task in self.online.items()} if self.evaluations else {}
        commands = super()._evaluate(number, now)
        calls = {via[each.to]: replace(each, to=via[each.to]) for each in commands if isinstance(each, Send)}
        return [*(each for each in commands if not isinstance(each, Send)), *calls.values()]

    def _ask_again(self, slots: Iterable[int]) -> list[Command]:
        if not self.evaluations:
            return []
        members = set(slots)
        return self.evaluations.ask_again({slot: task for slot, task in self.online.items() if self._member_of(slot) in members})

    def _ask_below(self, peer: Peer) -> list[Command]:
        """Repeat the calls that may have been lost with the former instance of a task that is no member."""
        if not self.evaluations:
            return []
        if peer.role == "trainer":
            return self.evaluations.ask_again({peer.slot: peer.task})
        return self._ask_again([self.members.get(self.places.top(peer.task), -1)])
