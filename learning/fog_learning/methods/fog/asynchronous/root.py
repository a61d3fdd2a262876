"""The root of asynchronous fog learning: a FedBuff server (Nguyen et al. 2022) at the top of a tree of clusters."""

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
    Restored,
    RoundRecord,
    RunOp,
    Send,
    Started,
)
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import MAX_ITEMS
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range, weighted_mean
from fog_learning.methods.fog.asynchronous.messages import ClusterEmpty, ClusterUpdate
from fog_learning.protocols.buffered.messages import EvaluationAnswer, LocalRoundUpdate
from fog_learning.protocols.buffered.server import BufferServer, SlotUpdate
from fog_learning.protocols.rounds.reports import BAD_UPDATE, REPEATED_UPDATE
from fog_learning.protocols.tree.messages import CONSENSUS_BOUND
from fog_learning.protocols.tree.subtrees import SubtreeIndex


class UpdateInfo(Struct, frozen=True, array_like=True):
    """What the root knows about a member's newest update, apart from the change of the model."""

    slots: Slots
    version: int
    consensus_error: float | None
    """If nodes below the member averaged among themselves, how far their models still differed afterwards."""
    consensus_bound: float = 0.0
    """A bound on the distance of the update from the exact mean of the trainers' updates."""


class AsyncRoot(BufferServer, kw_only=True):
    """A BufferServer that treats each member of its cluster, whether a trainer or a cluster head, as one trainer.

    The members are indexed in the order in which they appear. What the base class calls a slot is such an index here,
    and this class translates between indices and the real data slots. It never counts a slot's training from one
    version of the model twice, even if the slot moves to another cluster.

    A member is *parked* if it could not make an update that counts, because its cluster was empty or its update might
    have repeated a training. No round waits for a parked member, and `_invite_parked_members` calls it again later.

    The base class keeps an update in `unchecked` while it is validated, and then in `buffer`. An update's `base` is the
    model from which it was trained, `self.base` is the newest model, and `_is_open` says whether a round is open.
    """

    subtrees: SubtreeIndex = field(name="places")
    """Which slots and tasks are below which member."""
    member_indices: dict[str, int] = field(default_factory=dict, name="members")
    """The index of every task that has been a member."""
    live_trainers: dict[int, str] = field(default_factory=dict, name="online")
    """The task of each slot whose trainer is live, in any cluster."""
    update_infos: dict[int, UpdateInfo] = field(default_factory=dict, name="contents")
    """The details of each member's newest update, by member index."""
    last_counted_version: dict[int, int] = field(default_factory=dict, name="last_counted")
    """For each slot, the newest model version from which its training has been counted."""
    parked_members: dict[int, int] = field(default_factory=dict, name="resting")
    """For each parked member, the version from which it could not make an update that counts."""
    retried_versions: dict[int, int] = field(default_factory=dict, name="retried")
    """For each member, the last version that it was sent for a second time."""

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        commands: list[Command] = []
        match event:
            case Started(roster) | Restored(_, roster):  # the roster lists the live tasks
                self.live_trainers = {}
                self.parked_members = {}
                members = [member for peer in roster if (member := self._track_peer(peer))]
                commands = super()._handle_event(replace(event, roster=tuple(members)), now)
            case Joined(peer):
                self.retried_versions = {}
                if member := self._track_peer(peer):
                    commands = super()._handle_event(Joined(member), now)
                else:
                    self._remove_member(peer.task)  # it may have moved below a head
                    commands = self._repeat_calls_for_peer(peer)
            case Left(peer, False):  # no new instance of the task is live
                self.live_trainers.pop(peer.slot, None)
                self._remove_member(peer.task)
            case Left():  # a new instance of the task is already live, and its Joined follows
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
                commands = [BAD_UPDATE]
            case _:
                commands = super()._handle_event(event, now)
        return [*map(self._translate_for_strategy, commands), *self._invite_parked_members()]

    def _track_peer(self, peer: Peer) -> Peer | None:
        """Record a live task. If it is a member, return it in the form of a trainer of the base class."""
        if peer.role not in ("aggregator", "trainer"):
            return None
        is_member = peer.parent in (self.subtrees.task_id, "")
        self.subtrees.add_peer(peer, is_member)
        if peer.slot >= 0:
            self.live_trainers[peer.slot] = peer.task
        if not is_member:
            return None
        member_index = self.member_indices.setdefault(peer.task, len(self.member_indices))
        return replace(peer, role="trainer", slot=member_index, examples=0)

    def _remove_member(self, task: str) -> None:
        if task in self.member_indices:
            self.local_rounds.remove(self.member_indices[task])

    def _describe_slot(self, slot: int) -> str:
        return self.local_rounds.by_slot[slot].task

    # -- updates ---------------------------------------------------------------------------

    def _receive_cluster_update(self, sender: str, message: ClusterUpdate, now: float) -> list[Command]:
        member = self.member_indices[sender]
        update = message.update
        version = message.update.base.version
        if self._is_open and self.local_rounds.expects(member, update):
            has_foreign_slot = self.subtrees.has_foreign_slot(sender, message.slots)
            # From now on, the sender may no longer claim slots that have moved away from it.
            self.subtrees.former_members = {
                slot: other_names
                for slot, names in self.subtrees.former_members.items()
                if (other_names := tuple(name for name in names if name != sender))
            }
            max_examples = self.subtrees.max_examples(message.slots)
            if update.examples > max_examples:
                self.local_rounds.finish(member)
                return self._refuse_update(
                    member, f"it claims {update.examples} examples, its nodes have {max_examples}"
                )
            # This is no strike (an offence that counts towards the sender's exclusion), because an honest head may not
            # know yet that a slot has moved to another cluster.
            if has_foreign_slot or self._may_repeat_training(message.slots, version):
                self.local_rounds.finish(member)
                self.parked_members[member] = version
                # Acknowledge the update, or its sender may send it again as part of the next one.
                self.channel.count_update(member, update)
                return [REPEATED_UPDATE]
            # Ignore values that are negative, NaN or absurdly large.
            error = message.consensus_error if is_number_in_range(message.consensus_error, 0.0) else None
            bound = message.consensus_bound if is_number_in_range(message.consensus_bound, 0.0) else None
            self.update_infos[member] = UpdateInfo(message.slots, version, error, bound or error or 0.0)
        return super()._handle_event(Delivered(sender, update), now)

    def _may_repeat_training(self, slots: Slots, version: int) -> bool:
        """Whether a slot that has changed its cluster may already be in another update from this version."""
        pending_infos = (self.update_infos[member] for member in (*self.buffer, *self.unchecked))
        if any(self.last_counted_version.get(slot, -1) >= version for slot in slots):
            return True
        return any(info.version == version and info.slots & slots for info in pending_infos)

    def _on_cluster_empty(self, member: int, local_round_number: int, version: int) -> None:
        local_round = self.local_rounds.by_slot[member]
        if member not in self.local_rounds.training:
            return
        # The report must answer the newest call, whose model is the last of `bases`.
        if (local_round_number, version) == (local_round.number, local_round.bases[-1].version):
            del self.local_rounds.training[member]
            self.parked_members[member] = version

    def _invite_parked_members(self) -> list[Command]:
        """Invite (send a call to) the parked members that have trainers, if there is a newer model.

        If nothing else could close the round, call them once more with the same model.
        """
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
        """Return the index of the member that has the slot below it, or -1 if the root has not seen that member yet."""
        return self.member_indices.get(self.subtrees.member_of_slot(slot), -1)

    # -- rounds ----------------------------------------------------------------------------

    def _translate_for_strategy(self, command: Command) -> Command:
        """Replace member indices by slots in a request to the job's strategy, the user's own aggregation code.

        An update that covers several slots gets the slot -1.
        """
        if not isinstance(command, RunOp) or command.op != "aggregate":
            return command
        slots_per_update = [
            self.update_infos[member].slots for member in sorted(arrival.slot for arrival in self._aggregating_updates)
        ]
        slot_params = {
            f"slot{i}": slots.members[0] if len(slots) == 1 else -1
            for i, slots in enumerate(slots_per_update)
            if f"slot{i}" in command.numbers
        }
        return replace(command, numbers={**command.numbers, **slot_params, "count": sum(map(len, slots_per_update))})

    def _round_record(self, arrivals: list[SlotUpdate], now: float) -> RoundRecord:
        """Return the round's record in terms of slots, and remember which trainings it has counted.

        In the record, `numbers` holds the metrics, `unchosen` is a bitmap of the slots whose updates are left for a
        later round, and `order` lists the updates as they arrived. If `order` has no room for all slots, it names one
        slot of each update.
        """
        record = super()._round_record(arrivals, now)
        infos = [self.update_infos[arrival.slot] for arrival in arrivals]
        for info in infos:
            self.last_counted_version |= {
                slot: max(info.version, self.last_counted_version.get(slot, 0)) for slot in info.slots
            }
        slots = {slot for info in infos for slot in info.slots}
        busy_member_bits = record.unchosen
        pending_slots = [
            slot
            for slot in self.live_trainers
            if slot not in slots and (member := self._member_of(slot)) >= 0 and Slots.in_bits(member, busy_member_bits)
        ]
        errors = [info.consensus_error for info in infos if info.consensus_error is not None]
        bound = self.settings.server_lr * weighted_mean(
            (arrival.update.examples, self.update_infos[arrival.slot].consensus_bound) for arrival in arrivals
        )
        order = [
            [(slot, local_round, version) for slot in self.update_infos[member].slots]
            for member, local_round, version in record.order
        ]
        max_entries_per_update = MAX_ITEMS if sum(map(len, order)) <= MAX_ITEMS else 1
        metrics = {**record.numbers, "slots": float(len(slots))}
        if errors:
            metrics |= {"consensus_error": max(errors), CONSENSUS_BOUND: bound}
        return replace(
            record,
            numbers=metrics,
            slots=Slots.of(*slots).bits(),
            unchosen=Slots.of(*pending_slots).bits(),
            order=tuple(entry for entries in order for entry in entries[:max_entries_per_update]),
        )

    # -- federated evaluation --------------------------------------------------------------

    @property
    def _evaluators(self) -> dict[int, str]:
        return self.live_trainers

    def _start_evaluation(self, round_number: int, now: float) -> list[Command]:
        """Send the model once to each live member, which forwards it to the trainers below it."""
        live_members = self.local_rounds.live_tasks(self.local_rounds.live)
        member_by_trainer = {}
        if self.evaluations:
            member_by_trainer = {
                task: live_members.get(self._member_of(slot), task) for slot, task in self.live_trainers.items()
            }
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
        """Repeat the evaluation calls that may have been lost when a task further down the tree restarted."""
        if not self.evaluations:
            return []
        if peer.role == "trainer":
            return self.evaluations.ask_again({peer.slot: peer.task})
        return self._repeat_evaluation_calls([self.member_indices.get(self.subtrees.member_of_task(peer.task), -1)])
