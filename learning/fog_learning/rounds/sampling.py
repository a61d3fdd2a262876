"""The slots that take part in the open round of a job with `participation`. A plain value that a root holds.

A round chooses among the tasks that are live at its opening. If none of the chosen can give an update, it doubles their number with the next in
rank, and at last takes all, including those that join later. So sampling never stalls or fails a round that would close without it.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct, field

from fog_common.runtime.machine import Peer
from fog_common.runtime.slots import Slots
from fog_learning.job.participation import SAMPLING_RULES, Participation, lot
from fog_learning.job.sections import JobFile


class ClientSampler(Struct):
    rules: Participation
    seed: int
    live: dict[int, Peer] = field(default_factory=dict)
    """Slot -> its task, for all that may be chosen."""
    round: int = 0
    chosen: Slots | None = Slots()
    """None: all."""

    @classmethod
    def of(cls, job: JobFile) -> ClientSampler | None:
        """None for a job in which all nodes train in every round."""
        return None if job.participation is None else cls(job.participation, job.seed)

    def meet(self, peers: Iterable[Peer]) -> None:
        """Note live tasks; those without data are ignored."""
        self.live |= {peer.slot: peer for peer in peers if peer.slot >= 0}

    def lose(self, slot: int) -> None:
        self.live.pop(slot, None)

    def open(self, number: int) -> None:
        """Choose the slots of a round."""
        self.round, self.chosen = number, Slots()
        self.widen()

    def widen(self) -> bool:
        """Choose more slots for the open round; returns whether the choice has changed."""
        if self.chosen is None or not self.live:
            return False
        rank, more = SAMPLING_RULES[self.rules.by], max(len(self.chosen), self.rules.among(len(self.live)))
        others = sorted(self.unchosen(), key=lambda slot: rank(self.live[slot], lot(self.seed, self.round, slot)))
        self.chosen = Slots.of(*self.chosen, *others[:more]) if others else None
        return True

    def unchosen(self) -> Slots:
        """Live slots that take no part in the open round."""
        return Slots() if self.chosen is None else Slots.of(*self.live.keys() - set(self.chosen))
