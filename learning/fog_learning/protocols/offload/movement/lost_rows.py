"""The server's memory of the rows that lost trainers had from others, by which each is processed exactly once. A part of its state."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_learning.protocols.offload.movement.messages import Lost, Portions

MEMORY: Final = 8
"""Rounds for which the server remembers what an update had, and tells of a lost trainer."""


class LostTrainers(Struct):
    """An update counts only in the era in which it was made: a trainer that was given up begins a new one."""

    lost: dict[int, Lost] = field(default_factory=dict)
    """slot -> what all trainers are told of it."""
    used: dict[int, dict[int, Portions]] = field(default_factory=dict)
    """slot -> round -> portions in its update that counted, of the newest rounds."""
    given_up: dict[int, int] = field(default_factory=dict)
    """slot -> round in which its trainer was given up."""

    def give_up(self, slot: int, number: int, counts: bool = True) -> None:
        """The slot's trainer is gone in this round. counts: its update of the round does, if it came."""
        if not counts:
            self.used.get(slot, {}).pop(number, None)
        portions = sorted(portion for each in self.used.get(slot, {}).values() for portion in each)
        before = self.lost.get(slot)
        known_from = min(self.used[slot], default=number) if slot in self.used else 0  # parcels may have waited long for the slot's turn
        self.lost[slot] = Lost(before.era + 1 if before else 1, max(0, min(known_from, number - MEMORY + 1)), tuple(portions))
        self.given_up[slot] = number

    def hear(self, slot: int, number: int, used: Portions) -> None:
        """The slot's update counts in this round."""
        recent = {other: portions for other, portions in self.used.get(slot, {}).items() if number - MEMORY < other < number}
        self.used[slot] = {**recent, number: used}

    def close(self, number: int, slots: Iterable[int]) -> None:
        """Forget what the trainers of all these slots have been told: an update of a later round comes from one that knows. One that is away may come
        back with parcels that lost trainers had."""
        heard = {slot: max(self.used.get(slot, ()), default=0) for slot in slots}
        for slot in [slot for slot, since in self.given_up.items() if since < number - MEMORY]:
            if any(heard[other] <= self.given_up[slot] for other in heard if other != slot):
                continue
            del self.given_up[slot]
            self.lost[slot] = replace(self.lost[slot], since=number, used=())

    def allows(self, slot: int, era: int, number: int) -> bool:
        """Whether the slot's update for this round may count. A later era than the one known here began by the word of a server that was lost: what
        counts is what this one knows of the trainer's updates."""
        known = self.lost.get(slot)
        if era > (known.era if known else 0):
            self.give_up(slot, number)
            self.lost[slot] = replace(self.lost[slot], era=era)
        return known is None or era >= known.era
