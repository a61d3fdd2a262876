"""The slots below each member of a cluster, by the placement, for a head whose members head clusters of their own. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field

from fog_common.runtime.machine import Peer
from fog_common.wire.control.slots import Slots
from fog_learning.protocols.rounds.strikes import MAX_EXAMPLES


class SubtreeIndex(Struct):
    """A slot may move while a round is open: for this round it then belongs to each member below which it was."""

    task_id: str = field(name="me")
    """Task of the head."""
    has_subclusters: bool = field(default=True, name="heads")
    """Members may head clusters of their own; otherwise nothing is noted."""
    parent_by_head: dict[str, str] = field(default_factory=dict, name="above")
    """Task that heads a cluster -> the task above it."""
    parent_by_slot: dict[int, str] = field(default_factory=dict, name="slots")
    """Slot -> the task above its own; its own task if that is a member of this cluster."""
    rows_by_slot: dict[int, int] = field(default_factory=dict, name="rows")
    """Slot -> its training rows, as its node told before the job began."""
    former_members: dict[int, tuple[str, ...]] = field(default_factory=dict, name="left")
    """Slot -> members below which it was earlier in this round."""

    def open_round(self) -> None:
        """Begin a round."""
        self.former_members = {}

    def add_peer(self, peer: Peer, is_member: bool) -> None:
        """Note a live task, of whatever cluster. mine: of this one."""
        if not self.has_subclusters:
            return
        if peer.slot >= 0:
            moved_slots: Iterable[int] = (peer.slot,) if peer.slot in self.parent_by_slot else ()
        else:
            moved_slots = self.parent_by_slot if self.parent_by_head.get(peer.task, peer.parent) != peer.parent else ()
        previous_members = {slot: self.member_of_slot(slot) for slot in moved_slots}
        if peer.slot >= 0:
            self.parent_by_slot[peer.slot] = peer.task if is_member else peer.parent
            self.rows_by_slot |= {peer.slot: peer.examples} if peer.examples else {}
        else:
            self.parent_by_head[peer.task] = peer.parent
        for slot, name in previous_members.items():
            if name and name != self.member_of_slot(slot):
                self.former_members[slot] = (*self.former_members.get(slot, ()), name)

    def member_of_slot(self, slot: int) -> str:
        """The member that has the slot, or has it below; '' for a slot of another part of the tree."""
        return self.member_of_task(self.parent_by_slot.get(slot, ""))

    def member_of_task(self, name: str) -> str:
        """The member that is this task, or has this head below it."""
        for _ in self.parent_by_head:
            parent = self.parent_by_head.get(name, self.task_id)
            if parent == self.task_id:
                break
            name = parent
        return name

    def group_by_member(self, slots: Slots) -> dict[str, Slots]:
        """Member that heads a cluster -> those of the slots that are below it; without members that have none."""
        slots_by_member: dict[str, list[int]] = {}
        for slot in slots:
            slots_by_member.setdefault(self.member_of_slot(slot), []).append(slot)
        return {
            name: Slots.of(*member_slots)
            for name, member_slots in slots_by_member.items()
            if name in self.parent_by_head
        }

    def has_foreign_slot(self, name: str, slots: Slots) -> bool:
        """Whether one of these slots is not the member's, and was not in this round. Of an unknown slot no other member can speak."""
        return any(
            slot in self.parent_by_slot
            and self.member_of_slot(slot) != name
            and name not in self.former_members.get(slot, ())
            for slot in slots
        )

    def other_owners(self, name: str, slots: Slots) -> set[str]:
        """Other members that have one of these slots now."""
        return {self.member_of_slot(slot) for slot in slots} - {name, ""}

    def max_examples(self, slots: Slots) -> int:
        """Largest number of examples of these slots together. A node that told no number may have as many as any other."""
        max_rows = max(self.rows_by_slot.values(), default=MAX_EXAMPLES)
        return min(MAX_EXAMPLES, sum(self.rows_by_slot.get(slot, max_rows) for slot in slots))
