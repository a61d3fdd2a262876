"""The server's memory of the rows that lost trainers had from others, by which each is processed exactly once. A part of its state."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_learning.protocols.offload.movement.messages import LostTrainer, RowPortions

HISTORY_ROUNDS: Final = 8
"""Rounds for which the server remembers what an update had, and tells of a lost trainer."""


class LostTrainers(Struct):
    """An update counts only in the era in which it was made: a trainer that was given up begins a new one."""

    lost_by_slot: dict[int, LostTrainer] = field(default_factory=dict, name="lost")
    """slot -> what all trainers are told of it."""
    used_portions: dict[int, dict[int, RowPortions]] = field(default_factory=dict, name="used")
    """slot -> round -> portions in its update that counted, of the newest rounds."""
    lost_in_round: dict[int, int] = field(default_factory=dict, name="given_up")
    """slot -> round in which its trainer was given up."""

    def mark_lost(self, slot: int, round_number: int, update_counts: bool = True) -> None:
        """The slot's trainer is gone in this round. counts: its update of the round does, if it came."""
        if not update_counts:
            self.used_portions.get(slot, {}).pop(round_number, None)
        portions = sorted(portion for each in self.used_portions.get(slot, {}).values() for portion in each)
        previous = self.lost_by_slot.get(slot)
        known_from = (
            min(self.used_portions[slot], default=round_number) if slot in self.used_portions else 0
        )  # parcels may have waited long for the slot's turn
        self.lost_by_slot[slot] = LostTrainer(
            previous.generation + 1 if previous else 1,
            max(0, min(known_from, round_number - HISTORY_ROUNDS + 1)),
            tuple(portions),
        )
        self.lost_in_round[slot] = round_number

    def record_update(self, slot: int, round_number: int, portions: RowPortions) -> None:
        """The slot's update counts in this round."""
        recent = {
            other: portions
            for other, portions in self.used_portions.get(slot, {}).items()
            if round_number - HISTORY_ROUNDS < other < round_number
        }
        self.used_portions[slot] = {**recent, round_number: portions}

    def close_round(self, round_number: int, slots: Iterable[int]) -> None:
        """Forget what the trainers of all these slots have been told: an update of a later round comes from one that knows. One that is away may come
        back with parcels that lost trainers had."""
        last_update_round = {slot: max(self.used_portions.get(slot, ()), default=0) for slot in slots}
        for slot in [
            slot for slot, lost_round in self.lost_in_round.items() if lost_round < round_number - HISTORY_ROUNDS
        ]:
            if any(
                last_update_round[other] <= self.lost_in_round[slot] for other in last_update_round if other != slot
            ):
                continue
            del self.lost_in_round[slot]
            self.lost_by_slot[slot] = replace(self.lost_by_slot[slot], known_from_round=round_number, used_portions=())

    def accepts_update(self, slot: int, generation: int, round_number: int) -> bool:
        """Whether the slot's update for this round may count. A later era than the one known here began by the word of a server that was lost: what
        counts is what this one knows of the trainer's updates."""
        lost_record = self.lost_by_slot.get(slot)
        if generation > (lost_record.generation if lost_record else 0):
            self.mark_lost(slot, round_number)
            self.lost_by_slot[slot] = replace(self.lost_by_slot[slot], generation=generation)
        return lost_record is None or generation >= lost_record.generation
