"""Client sampling in asynchronous federated learning (FedBuff, Nguyen et al. 2022).

Here the job's `participation` is the number of nodes that train at the same time, which FedBuff calls the concurrency.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec import UNSET, Struct, UnsetType, field

from fog_learning.job.participation import Participation, SlotSamplingStats, random_draw
from fog_learning.job.sections import JobFile


class ConcurrencySampler(Struct):
    """Chooses idle slots to train whenever fewer than the wanted number do.

    The job's sampling rule ranks the slots as in synchronous rounds, with the number of the draw as the round.
    """

    participation: Participation = field(name="rules")
    seed: int
    draw_count: int = field(default=0, name="draws")
    standings: dict[int, SlotSamplingStats] = field(default_factory=dict)
    """The sampling statistics of all slots so far, if the rule uses them."""
    drawn_at: dict[int, float] = field(default_factory=dict)
    """When each slot was drawn, in seconds of the job, until it answers. Only kept if the rule uses response times."""

    @classmethod
    def from_job(cls, job: JobFile) -> ConcurrencySampler | UnsetType:
        """Return UNSET for a job in which all nodes train all the time."""
        return UNSET if job.participation is None else cls(job.participation, job.seed)

    def draw(self, idle_slots: Collection[int], training_count: int, live_count: int, now: float) -> list[int]:
        """Choose idle slots to fill the vacancies while `training_count` of the `live_count` nodes are training."""
        vacancies = self.participation.sample_size(live_count) - training_count
        rule = self.participation.rule
        if vacancies <= 0 or not idle_slots:
            return []
        # A slot without statistics is treated as if it had been chosen in the previous draw.
        stats_by_slot = {slot: self.standings.get(slot) or SlotSamplingStats(self.draw_count) for slot in idle_slots}
        self.draw_count += 1

        def priority(slot: int) -> tuple[float, float]:
            """The lowest ranks are chosen, and a seeded random number breaks ties."""
            return rule.rank(stats_by_slot[slot], self.draw_count), random_draw(self.seed, self.draw_count, slot)

        drawn = sorted(idle_slots, key=priority)[:vacancies]
        for slot in drawn:
            stats_by_slot[slot].last_called_round = self.draw_count
        if rule.keeps_stats:
            self.standings |= stats_by_slot
        if rule.needs_measurements:
            self.drawn_at |= dict.fromkeys(drawn, now)
        return drawn

    def record_answer(self, slot: int, now: float) -> None:
        """Note how long the slot has taken for its update."""
        if (drawn_at := self.drawn_at.pop(slot, None)) is not None:
            self.standings[slot].response_time_s = max(0.0, now - drawn_at)
