"""The server's record of which moved training rows each trainer has used, so that each is processed exactly once.

In network-aware learning (Tu et al. 2020), the trainer at which rows arrive, their owner, may send them to another
trainer. When the server declares that receiver lost, the owners need to know which rows to take back.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_learning.protocols.offload.movement.messages import LostTrainer, RowPortions

HISTORY_ROUNDS: Final = 8
"""The number of rounds for which the server remembers an update's portions, and announces those of a lost trainer."""


class LostTrainers(Struct):
    """The part of the server's state that tracks lost trainers.

    A trainer starts a new generation each time that it is declared lost, and an update counts only in the generation in
    which it was made.
    """

    lost_by_slot: dict[int, LostTrainer] = field(default_factory=dict, name="lost")
    """What all trainers are told about each slot whose trainer was lost."""
    used_portions: dict[int, dict[int, RowPortions]] = field(default_factory=dict, name="used")
    """The portions in the updates that counted in recent rounds, by slot and then by round."""
    lost_in_round: dict[int, int] = field(default_factory=dict, name="given_up")
    """The round in which each slot's trainer was declared lost."""

    def mark_lost(self, slot: int, round_number: int, update_counts: bool = True) -> None:
        """Record that the slot's trainer is lost. `update_counts` says whether its update of this round counts."""
        if not update_counts:
            self.used_portions.get(slot, {}).pop(round_number, None)
        portions = sorted(
            portion for round_portions in self.used_portions.get(slot, {}).values() for portion in round_portions
        )
        previous = self.lost_by_slot.get(slot)
        # The list of used portions is complete from `known_from_round` on, and owners assume that all older ones were
        # used. That round is HISTORY_ROUNDS back, or that of the slot's oldest remembered update if this is earlier,
        # because rows may have waited many rounds for the slot to be chosen for training.
        oldest_update_round = min(self.used_portions[slot], default=round_number) if slot in self.used_portions else 0
        self.lost_by_slot[slot] = LostTrainer(
            generation=previous.generation + 1 if previous else 1,
            known_from_round=max(0, min(oldest_update_round, round_number - HISTORY_ROUNDS + 1)),
            used_portions=tuple(portions),
        )
        self.lost_in_round[slot] = round_number

    def record_update(self, slot: int, round_number: int, portions: RowPortions) -> None:
        """Record that the slot's update, which used these portions, counts in this round."""
        recent = {
            earlier_round: earlier_portions
            for earlier_round, earlier_portions in self.used_portions.get(slot, {}).items()
            if round_number - HISTORY_ROUNDS < earlier_round < round_number
        }
        self.used_portions[slot] = {**recent, round_number: portions}

    def close_round(self, round_number: int, slots: Iterable[int]) -> None:
        """Forget the portions of a long-lost trainer once the trainers of all other `slots` know about it.

        An update from a later round proves that its sender knows. A trainer that is away may yet come back with
        rows that it had sent to the lost one.
        """
        last_update_round = {slot: max(self.used_portions.get(slot, ()), default=0) for slot in slots}
        long_lost = [slot for slot, since in self.lost_in_round.items() if since < round_number - HISTORY_ROUNDS]
        for slot in long_lost:
            other_update_rounds = (last for other, last in last_update_round.items() if other != slot)
            if any(last <= self.lost_in_round[slot] for last in other_update_rounds):
                continue
            del self.lost_in_round[slot]
            self.lost_by_slot[slot] = replace(self.lost_by_slot[slot], known_from_round=round_number, used_portions=())

    def accepts_update(self, slot: int, generation: int, round_number: int) -> bool:
        """Whether the slot's update for this round may count.

        A generation later than the one known here was started by an earlier server, which has since failed. This server
        adopts the generation, but announces the portions that it has recorded itself.
        """
        lost_record = self.lost_by_slot.get(slot)
        if generation > (lost_record.generation if lost_record else 0):
            self.mark_lost(slot, round_number)
            self.lost_by_slot[slot] = replace(self.lost_by_slot[slot], generation=generation)
        return lost_record is None or generation >= lost_record.generation
