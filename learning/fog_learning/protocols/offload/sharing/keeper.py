"""The task that keeps the rows that nodes share, and hands them on. It sees rows of others, so that only nodes with that right run it.

It makes no Save, so that no copy of one takes rows elsewhere: a keeper that begins anew is given the rows again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Failed,
    Joined,
    Left,
    Machine,
    Measure,
    Ran,
    Ref,
    Run,
    Send,
    Started,
    Waiting,
    WakeAt,
    Woke,
)
from fog_common.wire.control.slots import Slots
from fog_learning.protocols.offload.sharing.messages import GivenRows, SharedSet, slots_of_set

PATIENCE_S: Final = 10.0
"""A set waits so long for rows that are missing, and each later one twice as long as the one before."""


class Kept(Struct, frozen=True):
    rows: Ref
    labels: Ref


class RowKeeper(Machine):
    trainers: dict[int, str] = field(default_factory=dict)
    """slot -> live trainer."""
    given: dict[int, Kept] = field(default_factory=dict)
    """Rows that fit the model, by the slot that gave them."""
    checked: dict[int, GivenRows] = field(default_factory=dict)
    """Rows that are being looked at."""
    number: int = 0
    """Of the newest set."""
    united: tuple[int, ...] = ()
    """Slots whose rows are in it."""
    patience: float = PATIENCE_S
    due: float | None = None
    """Job time at which the next set is made, whoever's rows are missing."""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster):
                self.trainers = {peer.slot: peer.task for peer in roster if peer.slot >= 0}
            case Joined(peer) if peer.slot >= 0:
                self.trainers[peer.slot] = peer.task
                return self._share([peer.slot]) if self.number else []
            case Left(peer, False) if peer.slot >= 0:
                self.trainers.pop(peer.slot, None)
                return self._unite(now)
            case Woke():
                return self._unite(now)
            case Delivered(sender, GivenRows(slot, rows, labels) as message):
                if self.trainers.get(slot) != sender:
                    return [Measure("updates", 1, "bad")]
                if slot in self.given or slot in self.checked:
                    return []
                self.checked[slot] = message
                return [Run("check_samples", {"rows": rows, "labels": labels}, ("checked", slot), {"owners": Slots.of(slot).bits().hex()})]
            case Ran(("checked", slot)) if slot in self.checked:
                found = self.checked.pop(int(slot))
                self.given[found.slot] = Kept(found.rows, found.labels)
                return self._unite(now)
            case Failed(("checked", slot)) if slot in self.checked:
                del self.checked[int(slot)]
                return [Measure("updates", 1, "bad"), *self._unite(now)]
            case Ran(("shared", number), refs) if number == self.number:
                return [send for name, ref in refs.items() for send in self._hand(name, ref)]
        return []

    def waiting(self, now: float) -> Waiting | None:
        missing = tuple(task for slot, task in sorted(self.trainers.items()) if slot not in self.given)
        if not missing:
            return Waiting("more trainers")
        return Waiting("rows to share", len(self.given), len(self.trainers), missing, until=self.due, then="passes on those that it has")

    def _unite(self, now: float) -> list[Command]:
        """A new set, once all live trainers have given their rows, or some have not for too long."""
        slots = tuple(sorted(self.given))
        if self.checked or slots == self.united:
            return []
        if not self.trainers.keys() <= self.given.keys():
            if self.due is None:
                self.due = now + self.patience
                return [WakeAt(self.due)]
            if now < self.due:
                return []
            self.patience *= 2
        self.number, self.united, self.due = self.number + 1, slots, None
        return self._share(self.trainers)

    def _share(self, receivers: Iterable[int]) -> list[Command]:
        """Choose rows of the newest set for these slots."""
        to = Slots.of(*receivers)
        refs = {f"slot{slot}": self.given[slot].rows for slot in self.united}
        refs |= {f"labels{slot}": self.given[slot].labels for slot in to if slot in self.given}
        return [Run("share_rows", refs, ("shared", self.number), {"to": to.bits().hex()})]

    def _hand(self, name: str, rows: Ref) -> list[Command]:
        receivers, owners = slots_of_set(name)
        message = SharedSet(owners, self.number, rows)
        return [Send(self.trainers[slot], message, latest=True) for slot in receivers if slot in self.trainers]
