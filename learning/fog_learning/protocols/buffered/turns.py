"""The trainers of asynchronous rounds as their server knows them: one open turn each, which is also the record of the updates counted."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field

from fog_common.runtime.machine import Peer
from fog_learning.protocols.buffered.messages import MOST_BASES, Base, TurnUpdate


class Turn(Struct, array_like=True):
    """The next update of a slot; all earlier ones were counted or refused."""

    task: str
    number: int = 1
    bases: tuple[Base, ...] = ()
    """Models that the trainer was given for it; (): it is not invited yet."""


class Turns(Struct):
    of: dict[int, Turn] = field(default_factory=dict)
    """By slot, for all trainers so far."""
    slots: dict[str, int] = field(default_factory=dict)
    """Task -> slot."""
    live: dict[int, bool] = field(default_factory=dict)
    """Slots of live trainers whose nodes are in the job."""
    training: dict[int, bool] = field(default_factory=dict)
    """Live slots that are invited and have not answered."""
    troubled: dict[int, str] = field(default_factory=dict)
    """Live slot -> reason for which its training failed; it is invited again when a round closes."""

    def admit(self, peer: Peer) -> None:
        self.of.setdefault(peer.slot, Turn(peer.task))
        self.slots[peer.task], self.live[peer.slot] = peer.slot, True

    def lose(self, slot: int) -> None:
        """The slot's trainer is gone, or out of the job. Its turn stays open, since its update may be on its way."""
        for group in (self.live, self.training, self.troubled):
            group.pop(slot, None)

    def invite(self, slot: int, base: Base) -> Turn:
        """A live trainer is asked for the update of its turn, from this model. A training that it has begun for this turn still counts."""
        turn = self.of[slot]
        if base not in turn.bases:
            turn.bases = (*turn.bases[: MOST_BASES - 1], base)
        self.training[slot] = True
        self.troubled.pop(slot, None)
        return turn

    def expects(self, slot: int, update: TurnUpdate) -> bool:
        turn = self.of[slot]
        return update.turn == turn.number and update.base in turn.bases

    def end(self, slot: int) -> None:
        """The update of the slot's turn has come."""
        turn = self.of[slot]
        turn.number, turn.bases = turn.number + 1, ()
        self.training.pop(slot, None)
        self.troubled.pop(slot, None)

    def excuse(self, slot: int, number: int, why: str) -> bool:
        """The training of that turn has failed; returns whether the server waited for it."""
        if number != self.of[slot].number or self.training.pop(slot, None) is None:
            return False
        self.troubled[slot] = why
        return True

    def tasks(self, slots: Iterable[int]) -> dict[int, str]:
        """Slot -> task, for those of these slots that are live."""
        return {slot: self.of[slot].task for slot in sorted(slots) if slot in self.live}

    def on_time(self, oldest: int) -> list[int]:
        """Slots whose running training may still count. oldest: the first version from which an update counts."""
        return [slot for slot in self.training if self.of[slot].bases[-1].version >= oldest]
