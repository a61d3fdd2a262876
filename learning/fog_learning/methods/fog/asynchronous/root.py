"""The root of asynchronous fog: a buffered server whose trainers are the members of the root's cluster."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    Peer,
    ReportMetric,
    Restored,
    RoundRecord,
    RunOp,
    Send,
    Started,
)
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import MAX_ITEMS
from fog_learning.core.evaluation_sums import is_plausible, weighted_mean
from fog_learning.methods.fog.asynchronous.messages import ClusterEmpty, ClusterUpdate
from fog_learning.protocols.buffered.messages import EvaluationAnswer, LocalRoundUpdate
from fog_learning.protocols.buffered.server import BufferServer, SlotUpdate
from fog_learning.protocols.tree.messages import CONSENSUS_BOUND
from fog_learning.protocols.tree.subtrees import SubtreeIndex


class UpdateInfo(Struct, frozen=True, array_like=True):
    """What the root knows of a member's newest update besides its change."""

    slots: Slots
    version: int
    consensus_error: float | None
    consensus_bound: float = 0.0


class AsyncRoot(BufferServer, kw_only=True):
    """The members are numbered in the order in which they appear. What the base class calls a slot is such a number here."""

    subtrees: SubtreeIndex = field(name="places")
    member_indices: dict[str, int] = field(default_factory=dict, name="members")
    """Task -> its number, for all members so far."""
    live_trainers: dict[int, str] = field(default_factory=dict, name="online")
    """Slot -> task, of the live trainers, in whatever cluster."""
    update_infos: dict[int, UpdateInfo] = field(default_factory=dict, name="contents")
    """By member."""
    last_counted_version: dict[int, int] = field(default_factory=dict, name="last_counted")
    """Slot -> the newest version from which a training of it has counted."""
    parked_members: dict[int, int] = field(default_factory=dict, name="resting")
    """Member that no round waits for -> the version from which it could make no update that counts."""
    retried_versions: dict[int, int] = field(default_factory=dict, name="retried")
    """Member -> the last version that it was sent for a second time."""

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        commands: list[Command] = []
        match event:
            case Started(roster) | Restored(_, roster):
                self.live_trainers, self.parked_members = {}, {}
                members = [member for peer in roster if (member := self._track_peer(peer))]
                commands = super()._handle_event(replace(event, roster=tuple(members)), now)
            case Joined(peer):
                self.retried_versions = {}
                if member := self._track_peer(peer):
                    commands = super()._handle_event(Joined(member), now)
                else:
                    self._remove_member(peer.task)  # it may have moved below a head
                    commands = self._repeat_calls_for_peer(peer)
            case Left(peer, False):
                self.live_trainers.pop(peer.slot, None)
                self._remove_member(peer.task)
            case Left():
                pass
            case Delivered(sender, ClusterUpdate() as message) if (
                sender in self.member_indices and not self.strikes.is_excluded(sender)
            ):
                commands = self._receive_cluster_update(sender, message, now)
            case Delivered(sender, ClusterEmpty(local_round, version)) if sender in self.member_indices:
                self._on_cluster_empty(self.member_indices[sender], local_round, version)
            case Delivered(sender, EvaluationAnswer() as answer) if self.evaluations:
                slot = next((slot for slot, task in self.live_trainers.items() if task == sender), None)
                commands = [] if slot is None else self.evaluations.receive_answer(slot, sender, answer)
            case Delivered(_, ClusterUpdate() | LocalRoundUpdate()):
                commands = [ReportMetric("updates", 1, "bad")]
            case _:
                commands = super()._handle_event(event, now)
        return [*map(self._translate_for_strategy, commands), *self._invite_parked_members()]

    def _track_peer(self, peer: Peer) -> Peer | None:
        """Note a live task. Returns it as a trainer of the base class if it is a member."""
        if peer.role not in ("aggregator", "trainer"):
            return None
        is_member = peer.parent in (self.subtrees.task_id, "")
        self.subtrees.add_peer(peer, is_member)
        if peer.slot >= 0:
            self.live_trainers[peer.slot] = peer.task
        return (
            replace(
                peer,
                role="trainer",
                slot=self.member_indices.setdefault(peer.task, len(self.member_indices)),
                examples=0,
            )
            if is_member
            else None
        )

    def _remove_member(self, task: str) -> None:
        if task in self.member_indices:
            self.local_rounds.remove(self.member_indices[task])

    def _describe_slot(self, slot: int) -> str:
        return self.local_rounds.by_slot[slot].task

    # -- updates ---------------------------------------------------------------------------

    def _receive_cluster_update(self, sender: str, message: ClusterUpdate, now: float) -> list[Command]:
        member, update, version = self.member_indices[sender], message.update, message.update.base.version
        if self._is_open and self.local_rounds.expects(member, update):
            has_foreign_slot = self.subtrees.has_foreign_slot(sender, message.slots)
            self.subtrees.former_members = {
                slot: rest
                for slot, names in self.subtrees.former_members.items()
                if (rest := tuple(n for n in names if n != sender))
            }
            if update.examples > (max_examples := self.subtrees.max_examples(message.slots)):
                self.local_rounds.finish(member)
                return self._refuse_update(
                    member, f"it claims {update.examples} examples, its nodes have {max_examples}"
                )
            if has_foreign_slot or self._may_repeat_training(
                message.slots, version
            ):  # no strike: an honest head may know less of a slot's moves than the root
                self.local_rounds.finish(member)
                self.parked_members[member] = version
                self.channel.count_update(
                    member, update
                )  # otherwise its sender may offer it again with the next update
                return [ReportMetric("updates", 1, "repeated")]
            error, bound = (
                each if is_plausible(each, 0.0) else None for each in (message.consensus_error, message.consensus_bound)
            )
            self.update_infos[member] = UpdateInfo(message.slots, version, error, bound or error or 0.0)
        return super()._handle_event(Delivered(sender, update), now)

    def _may_repeat_training(self, slots: Slots, version: int) -> bool:
        """Whether another update may hold the training of one of these slots from this version, because the slot has changed its cluster."""
        pending_infos = (self.update_infos[member] for member in (*self.buffer, *self.unchecked))
        return any(self.last_counted_version.get(slot, -1) >= version for slot in slots) or any(
            info.version == version and info.slots & slots for info in pending_infos
        )

    def _on_cluster_empty(self, member: int, local_round_number: int, version: int) -> None:
        local_round = self.local_rounds.by_slot[member]
        if member in self.local_rounds.training and (local_round_number, version) == (
            local_round.number,
            local_round.bases[-1].version,
        ):
            del self.local_rounds.training[member]
            self.parked_members[member] = version

    def _invite_parked_members(self) -> list[Command]:
        """Invite resting members that have trainers: with a newer model, or once more with the same if nothing else could close the round."""
        if not self.parked_members:
            return []
        busy = {*self.local_rounds.training, *self.buffer, *self.unchecked}
        self.parked_members = {
            member: version
            for member, version in self.parked_members.items()
            if member in self.local_rounds.live and member not in busy
        }
        newest_version = self.base.version
        to_invite = [
            member
            for member, version in self.parked_members.items()
            if version < newest_version or (not busy and self.retried_versions.get(member) != newest_version)
        ]
        members_with_trainers = {self._member_of(slot) for slot in self.live_trainers} if to_invite else set()
        to_invite = [member for member in to_invite if member in members_with_trainers]
        self.retried_versions |= {
            member: newest_version for member in to_invite if self.parked_members[member] == newest_version
        }
        return self._invite_slots(to_invite)

    def _member_of(self, slot: int) -> int:
        """The member that has the slot below it; -1 if the root has not seen that member yet."""
        return self.member_indices.get(self.subtrees.member_of_slot(slot), -1)

    # -- rounds ----------------------------------------------------------------------------

    def _translate_for_strategy(self, command: Command) -> Command:
        """Tell the job's strategy of slots, not of members, as the synchronous root does. A cluster's update has no slot."""
        if not isinstance(command, RunOp) or command.op != "aggregate":
            return command
        slots_per_update = [
            self.update_infos[member].slots for member in sorted(arrival.slot for arrival in self._aggregating_updates)
        ]
        slot_params = {
            f"slot{i}": each.members[0] if len(each) == 1 else -1
            for i, each in enumerate(slots_per_update)
            if f"slot{i}" in command.numbers
        }
        return replace(command, numbers={**command.numbers, **slot_params, "count": sum(map(len, slots_per_update))})

    def _round_record(self, arrivals: list[SlotUpdate], now: float) -> RoundRecord:
        """Count the slots of the round's updates, and name them in its record. If the order has no room for all, it names one of each update."""
        record, infos = super()._round_record(arrivals, now), [self.update_infos[arrival.slot] for arrival in arrivals]
        for each in infos:
            self.last_counted_version |= {
                slot: max(each.version, self.last_counted_version.get(slot, 0)) for slot in each.slots
            }
        slots, busy_member_bits = {slot for each in infos for slot in each.slots}, record.unchosen
        pending_slots = [
            slot
            for slot in self.live_trainers
            if slot not in slots and (member := self._member_of(slot)) >= 0 and Slots.in_bits(member, busy_member_bits)
        ]
        errors = [each.consensus_error for each in infos if each.consensus_error is not None]
        bound = self.settings.server_lr * weighted_mean(
            (each.update.examples, self.update_infos[each.slot].consensus_bound) for each in arrivals
        )
        order = [
            [(slot, local_round, version) for slot in self.update_infos[member].slots]
            for member, local_round, version in record.order
        ]
        max_entries_per_update = MAX_ITEMS if sum(map(len, order)) <= MAX_ITEMS else 1
        return replace(
            record,
            numbers={
                **record.numbers,
                "slots": float(len(slots)),
                **({"consensus_error": max(errors), CONSENSUS_BOUND: bound} if errors else {}),
            },
            slots=Slots.of(*slots).bits(),
            unchosen=Slots.of(*pending_slots).bits(),
            order=tuple(entry for entries in order for entry in entries[:max_entries_per_update]),
        )

    # -- federated evaluation --------------------------------------------------------------

    @property
    def _evaluators(self) -> dict[int, str]:
        return self.live_trainers

    def _start_evaluation(self, round_number: int, now: float) -> list[Command]:
        """Send the model to each live member once, in place of the trainers below it."""
        live = self.local_rounds.live_tasks(self.local_rounds.live)
        member_by_trainer = (
            {task: live.get(self._member_of(slot), task) for slot, task in self.live_trainers.items()}
            if self.evaluations
            else {}
        )
        commands = super()._start_evaluation(round_number, now)
        calls = {
            member_by_trainer[command.to]: replace(command, to=member_by_trainer[command.to])
            for command in commands
            if isinstance(command, Send)
        }
        return [*(command for command in commands if not isinstance(command, Send)), *calls.values()]

    def _repeat_evaluation_calls(self, slots: Iterable[int]) -> list[Command]:
        if not self.evaluations:
            return []
        members = set(slots)
        return self.evaluations.ask_again(
            {slot: task for slot, task in self.live_trainers.items() if self._member_of(slot) in members}
        )

    def _repeat_calls_for_peer(self, peer: Peer) -> list[Command]:
        """Repeat the calls that may have been lost with the former instance of a task that is no member."""
        if not self.evaluations:
            return []
        if peer.role == "trainer":
            return self.evaluations.ask_again({peer.slot: peer.task})
        return self._repeat_evaluation_calls([self.member_indices.get(self.subtrees.member_of_task(peer.task), -1)])
