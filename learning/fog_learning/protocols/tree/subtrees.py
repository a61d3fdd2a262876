"""The slots below each member of a cluster, by the placement, for a head whose members head clusters of their own. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field

from fog_common.runtime.machine import Peer
from fog_common.wire.control.slots import Slots
from fog_learning.protocols.rounds.strikes import MOST_EXAMPLES


class Places(Struct):
    """A slot may move while a round is open: for this round it then belongs to each member below which it was."""

    me: str
    """Task of the head."""
    heads: bool = True
    """Members may head clusters of their own; otherwise nothing is noted."""
    above: dict[str, str] = field(default_factory=dict)
    """Task that heads a cluster -> the task above it."""
    slots: dict[int, str] = field(default_factory=dict)
    """Slot -> the task above its own; its own task if that is a member of this cluster."""
    rows: dict[int, int] = field(default_factory=dict)
    """Slot -> its training rows, as its node told before the job began."""
    left: dict[int, tuple[str, ...]] = field(default_factory=dict)
    """Slot -> members below which it was earlier in this round."""

    def open(self) -> None:
        """Begin a round."""
        self.left = {}

    def meet(self, peer: Peer, mine: bool) -> None:
        """Note a live task, of whatever cluster. mine: of this one."""
        if not self.heads:
            return
        if peer.slot >= 0:
            moved: Iterable[int] = (peer.slot,) if peer.slot in self.slots else ()
        else:
            moved = self.slots if self.above.get(peer.task, peer.parent) != peer.parent else ()
        before = {slot: self.member(slot) for slot in moved}
        if peer.slot >= 0:
            self.slots[peer.slot] = peer.task if mine else peer.parent
            self.rows |= {peer.slot: peer.examples} if peer.examples else {}
        else:
            self.above[peer.task] = peer.parent
        for slot, name in before.items():
            if name and name != self.member(slot):
                self.left[slot] = (*self.left.get(slot, ()), name)

    def member(self, slot: int) -> str:
        """The member that has the slot, or has it below; '' for a slot of another part of the tree."""
        return self.top(self.slots.get(slot, ""))

    def top(self, name: str) -> str:
        """The member that is this task, or has this head below it."""
        for _ in self.above:
            above = self.above.get(name, self.me)
            if above == self.me:
                break
            name = above
        return name

    def by_member(self, slots: Slots) -> dict[str, Slots]:
        """Member that heads a cluster -> those of the slots that are below it; without members that have none."""
        below: dict[str, list[int]] = {}
        for slot in slots:
            below.setdefault(self.member(slot), []).append(slot)
        return {name: Slots.of(*own) for name, own in below.items() if name in self.above}

    def foreign(self, name: str, slots: Slots) -> bool:
        """Whether one of these slots is not the member's, and was not in this round. Of an unknown slot no other member can speak."""
        return any(slot in self.slots and self.member(slot) != name and name not in self.left.get(slot, ()) for slot in slots)

    def others(self, name: str, slots: Slots) -> set[str]:
        """Other members that have one of these slots now."""
        return {self.member(slot) for slot in slots} - {name, ""}

    def most(self, slots: Slots) -> int:
        """Largest number of examples of these slots together. A node that told no number may have as many as any other."""
        largest = max(self.rows.values(), default=MOST_EXAMPLES)
        return min(MOST_EXAMPLES, sum(self.rows.get(slot, largest) for slot in slots))
