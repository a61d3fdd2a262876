"""Client sampling in asynchronous rounds: `participation` is the number of nodes that train at a time (FedBuff's concurrency). Pure."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import UNSET, Struct, UnsetType, field

from fog_learning.job.participation import Participation, SlotStanding, lot
from fog_learning.job.sections import JobFile


class TurnSampler(Struct):
    """Gives each free place to an idle slot. The job's rule ranks the slots as in synchronous rounds, with the number of the draw as its round."""

    rules: Participation
    seed: int
    draws: int = 0
    standings: dict[int, SlotStanding] = field(default_factory=dict)
    """Of all slots so far, if the rule reads them."""
    drawn_at: dict[int, float] = field(default_factory=dict)
    """Slot -> job time at which it was drawn, until it answers. Only for a rule that reads times."""

    @classmethod
    def of(cls, job: JobFile) -> TurnSampler | UnsetType:
        """Return UNSET for a job in which all nodes train all the time."""
        return UNSET if job.participation is None else cls(job.participation, job.seed)

    def draw(self, idle: Collection[int], training: int, live: int, now: float) -> list[int]:
        """Choose idle slots for the places that `training` of the `live` nodes leave free."""
        free, rule = self.rules.among(live) - training, self.rules.rule
        if free <= 0 or not idle:
            return []
        standings = {slot: self.standings.get(slot) or SlotStanding(self.draws) for slot in idle}
        self.draws += 1
        drawn = sorted(idle, key=lambda slot: (rule.rank(standings[slot], self.draws), lot(self.seed, self.draws, slot)))[:free]
        for slot in drawn:
            standings[slot].called = self.draws
        if rule.remembers:
            self.standings |= standings
        if rule.listens:
            self.drawn_at |= dict.fromkeys(drawn, now)
        return drawn

    def answered(self, slot: int, now: float) -> None:
        """Note how long the slot has taken for its update."""
        if (since := self.drawn_at.pop(slot, None)) is not None:
            self.standings[slot].seconds = max(0.0, now - since)
