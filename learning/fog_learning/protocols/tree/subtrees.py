"""Tracks which trainers lie below each member of a cluster, in hierarchical federated learning.

Heads and members are named by the ids of their tasks. A head uses this index to check that a member reports only data
from its own subtree, and to tell each member which of its trainers were sampled.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field

from fog_common.runtime.machine import Peer
from fog_common.wire.control.slots import Slots
from fog_learning.protocols.rounds.strikes import MAX_EXAMPLES


class SubtreeIndex(Struct):
    """Maps slots and heads anywhere in the tree to the member of this cluster that they lie below.

    A slot may move while a round is open. For that round it then belongs to every member below which it has been.
    """

    task_id: str = field(name="me")
    """The task of this cluster's head."""
    has_subclusters: bool = field(default=True, name="heads")
    """Whether members may head clusters of their own. If not, nothing is recorded."""
    parent_by_head: dict[str, str] = field(default_factory=dict, name="above")
    """The parent of each task that heads a cluster."""
    parent_by_slot: dict[int, str] = field(default_factory=dict, name="slots")
    """The parent of each slot's trainer, or the trainer itself if it is a member of this cluster."""
    rows_by_slot: dict[int, int] = field(default_factory=dict, name="rows")
    """The number of training rows of each slot, as its node reported before the job started."""
    former_members: dict[int, tuple[str, ...]] = field(default_factory=dict, name="left")
    """The members below which each slot has been earlier in this round."""

    def open_round(self) -> None:
        self.former_members = {}

    def add_peer(self, peer: Peer, is_member: bool) -> None:
        """Record a live task of any cluster. `is_member` says whether it is a member of this one.

        A head has no data, which a negative `peer.slot` indicates.
        """
        if not self.has_subclusters:
            return
        # Find the slots that may now lie below another member: a known trainer's, or any if a head has a new parent.
        moved_slots: Iterable[int] = ()
        if peer.slot >= 0:
            if peer.slot in self.parent_by_slot:
                moved_slots = (peer.slot,)
        elif self.parent_by_head.get(peer.task, peer.parent) != peer.parent:
            moved_slots = self.parent_by_slot
        previous_members = {slot: self.member_of_slot(slot) for slot in moved_slots}
        if peer.slot >= 0:
            self.parent_by_slot[peer.slot] = peer.task if is_member else peer.parent
            if peer.examples:
                self.rows_by_slot[peer.slot] = peer.examples
        else:
            self.parent_by_head[peer.task] = peer.parent
        for slot, name in previous_members.items():
            if name and name != self.member_of_slot(slot):
                self.former_members[slot] = (*self.former_members.get(slot, ()), name)

    def member_of_slot(self, slot: int) -> str:
        """Return the member that holds the slot or has it below, or an empty string if the slot is unknown."""
        return self.member_of_task(self.parent_by_slot.get(slot, ""))

    def member_of_task(self, name: str) -> str:
        """Return the member that is this task, or that has this head below it."""
        # Climb towards this cluster's head. The number of heads bounds the steps, even if the parents form a cycle.
        for _ in self.parent_by_head:
            parent = self.parent_by_head.get(name, self.task_id)
            if parent == self.task_id:
                break
            name = parent
        return name

    def group_by_member(self, slots: Slots) -> dict[str, Slots]:
        """Group the slots by the head that they lie below. Heads without any of them are left out."""
        slots_by_member: dict[str, list[int]] = {}
        for slot in slots:
            slots_by_member.setdefault(self.member_of_slot(slot), []).append(slot)
        return {
            name: Slots.of(*member_slots)
            for name, member_slots in slots_by_member.items()
            if name in self.parent_by_head
        }

    def has_foreign_slot(self, name: str, slots: Slots) -> bool:
        """Whether a known slot among these is not the member's, and has not been at any time in this round."""
        return any(
            slot in self.parent_by_slot
            and self.member_of_slot(slot) != name
            and name not in self.former_members.get(slot, ())
            for slot in slots
        )

    def other_owners(self, name: str, slots: Slots) -> set[str]:
        """Return the other members that have one of these slots now."""
        return {self.member_of_slot(slot) for slot in slots} - {name, ""}

    def max_examples(self, slots: Slots) -> int:
        """Return the most examples that these slots can have together.

        A slot whose node reported no count is assumed to be as large as the largest one.
        """
        max_rows = max(self.rows_by_slot.values(), default=MAX_EXAMPLES)
        return min(MAX_EXAMPLES, sum(self.rows_by_slot.get(slot, max_rows) for slot in slots))
