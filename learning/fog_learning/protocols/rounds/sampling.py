"""Client sampling, by which a server chooses the trainers of each round in a job with the section `participation`.

The job's sampling rule either ranks the slots, or draws them by importance and gives each a *gain*, a factor for its
update. A round chooses among the trainers that are live when it opens. If none of the chosen ones can give an update,
it doubles their number with the next in rank, and finally takes all, including those that join later. Sampling
therefore never stalls or fails a round that would close without it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from statistics import median
from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.runtime.machine import Metrics, Peer
from fog_common.wire.control.slots import Slots
from fog_common.wire.types import MAX_FLEET_ITEMS, NonNegativeFloat, SlotNumber
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range
from fog_learning.core.round_settings import START_LOSS
from fog_learning.job.participation import Participation, SlotSamplingStats, random_draw
from fog_learning.job.sections import JobFile
from fog_learning.protocols.rounds.local_steps import TRAINING_S
from fog_learning.protocols.rounds.train_metrics import train_metrics

UNIFORM_SHARE: Final = 0.5
"""The part of the inclusion probabilities that is spread evenly over all slots."""
MAX_NORM_RATIO: Final = 4.0
"""A reported update norm is clamped to within this factor of the median."""


def inclusion_probabilities(rows: Mapping[int, int], norms: Mapping[int, float], count: int) -> dict[int, float]:
    """Return each slot's probability of being among `count` slots drawn by importance sampling.

    The probability grows with the slot's rows times the norm of its last update (Chen, Horváth and Richtárik 2022,
    "Optimal client sampling for federated learning"). Among n slots it is at least count / (2 n), and at most halfway
    from count / n to 1. The draw is systematic (Madow 1949), so each slot has exactly this probability, and
    `importance_gains` keeps the round's mean unbiased (Horvitz and Thompson 1952).

    Args:
        rows: The number of training rows of each slot.
        norms: The norm of each slot's last update. A slot without one is given the median.
    """
    median_norm = median(list(norms.values())) if norms else 0.0
    importance: dict[int, float] = {}
    for slot, row_count in rows.items():
        norm_ratio = norms.get(slot, median_norm) / median_norm if median_norm else 1.0
        importance[slot] = row_count * min(max(norm_ratio, 1 / MAX_NORM_RATIO), MAX_NORM_RATIO)
    order = sorted(importance, key=lambda slot: (importance[slot], slot))
    cumulative_importance = accumulate(importance[slot] for slot in order)
    remaining_count = float(count)
    shares = {}
    # Go from the most important slot down, so that any probability above 1 passes to the smaller ones.
    for slot, remaining_importance in reversed(list(zip(order, cumulative_importance, strict=True))):
        shares[slot] = min(1.0, remaining_count * importance[slot] / remaining_importance)
        remaining_count = max(0.0, remaining_count - shares[slot])
    return {slot: UNIFORM_SHARE * count / len(rows) + (1 - UNIFORM_SHARE) * share for slot, share in shares.items()}


def systematic_sample(order: Sequence[int], probabilities: Mapping[int, float], offset: float) -> list[int]:
    """Lay the probabilities end to end in this order, and return the slots found at offset, offset + 1, and so on.

    `offset` must be uniform between 0 and 1.
    """
    drawn: list[int] = []
    for slot, end in zip(order, accumulate(probabilities[slot] for slot in order), strict=True):
        if end > offset + len(drawn):
            drawn.append(slot)
    return drawn


def importance_gains(
    drawn: Sequence[int], rows: Mapping[int, int], probabilities: Mapping[int, float]
) -> dict[int, float]:
    """Return the factor by which each drawn slot must scale its update to keep the mean unbiased.

    The row-weighted mean over `drawn` then equals Σ (rows · update / probability), divided by the rows of all slots.
    """
    drawn_row_share = sum(rows[slot] for slot in drawn) / sum(rows.values())
    return {slot: drawn_row_share / probabilities[slot] for slot in drawn}


Gain = Annotated[float, Meta(gt=0, le=MAX_FLEET_ITEMS)]
"""The factor by which a trainer multiplies its change to the round's weights."""
Gains = Annotated[dict[SlotNumber, Gain], Meta(max_length=MAX_FLEET_ITEMS)]


class SlotObservation(Struct, frozen=True, array_like=True):
    """The response time and update norm of a slot whose update counted, for its SlotSamplingStats."""

    seconds: NonNegativeFloat
    norm: NonNegativeFloat | None = None

    @classmethod
    def from_metrics(cls, seconds: float, metrics: Metrics) -> SlotObservation:
        """Build an observation from the metrics of the slot's update. A negative, huge or NaN norm is left out."""
        return cls(max(0.0, seconds), metrics["norm"] if is_number_in_range(metrics.get("norm"), 0.0) else None)


SlotObservations = Annotated[dict[SlotNumber, SlotObservation], Meta(max_length=MAX_FLEET_ITEMS)]


def gain_params(gain: float | UnsetType) -> dict[str, float]:
    """Return the extra params that make a local training scale its update by this gain, if there is one."""
    return {} if gain is UNSET else {"gain": gain}


def reported_metrics(metrics: Metrics) -> Metrics:
    """Return those metrics of a local training that are sent with its update.

    "norm" is the norm of the update, "gap" the duality gap of a primal-dual method, and START_LOSS the loss of the
    first batch.
    """
    standard_names = ("loss", "norm", "gap", TRAINING_S, START_LOSS)
    return {name: metrics[name] for name in standard_names if name in metrics} | train_metrics(metrics)


class ClientSampler(Struct, omit_defaults=True):
    """Chooses the slots of each round by the job's sampling rule. It is plain data, which the server checkpoints."""

    participation: Participation = field(name="rules")
    seed: int
    live: dict[int, Peer] = field(default_factory=dict)
    """The trainer of each slot that may be chosen."""
    round: int = 0
    chosen: Slots | None = Slots()
    """The slots of the open round. None means all of them."""
    standings: dict[int, SlotSamplingStats] = field(default_factory=dict)
    """The sampling statistics of all slots so far, which are kept so that a node gains nothing by rejoining."""
    gains: dict[int, float] = field(default_factory=dict)
    """The gains of the open round's first draw, if the rule reweights updates."""

    @classmethod
    def from_job(cls, job: JobFile) -> ClientSampler | None:
        """Return None for a job in which all nodes train in every round."""
        return None if job.participation is None else cls(job.participation, job.seed)

    def add_peers(self, peers: Iterable[Peer]) -> None:
        """Record live participants of the job. Those without data have a negative slot, and are ignored."""
        for peer in peers:
            if peer.slot >= 0:
                self.live[peer.slot] = peer
                if self.participation.rule.keeps_stats:
                    self.standings.setdefault(peer.slot, SlotSamplingStats(self.round))

    def remove(self, slot: int) -> None:
        self.live.pop(slot, None)

    def open_round(self, round_number: int) -> None:
        """Choose the slots of a round."""
        self.round = round_number
        self.chosen = Slots()
        if self.participation.rule.reweights_updates and self.live:
            self._draw_by_importance()
        else:
            self.choose_more()

    def record_round(self, observations: Mapping[int, SlotObservation] | UnsetType) -> None:
        """Update the statistics with the slots whose updates counted in the closing round.

        A chosen slot without an update is taken to be at least twice as slow as the slowest one.
        """
        if not self.participation.rule.keeps_stats:
            return
        observations = {} if observations is UNSET else observations
        slowest_s = max((observation.seconds for observation in observations.values()), default=0.0)
        chosen_slots = self.live if self.chosen is None else self.chosen
        for slot in chosen_slots:
            stats = self.standings[slot]
            observation = observations.get(slot)
            stats.last_called_round = self.round  # the last round in which it was chosen
            if not self.participation.rule.needs_measurements:
                continue
            if observation is None:
                stats.response_time_s = max(stats.response_time_s, 2 * slowest_s)
                stats.update_norm = None
            else:
                stats.response_time_s = observation.seconds
                stats.update_norm = observation.norm

    def choose_more(self) -> bool:
        """Choose more slots for the open round, and return whether the choice has changed."""
        if self.chosen is None or not self.live:
            return False
        candidates = self._ranked_unchosen()
        extra_count = max(len(self.chosen), self.participation.sample_size(len(self.live)))
        self.gains = {}
        self.chosen = Slots.of(*self.chosen, *candidates[:extra_count]) if candidates else None
        return True

    def unchosen(self) -> Slots:
        """Return the live slots that take no part in the open round."""
        return Slots() if self.chosen is None else Slots.of(*self.live.keys() - set(self.chosen))

    def _ranked_unchosen(self) -> list[int]:
        rank = self.participation.rule.rank
        default_stats = SlotSamplingStats()
        return sorted(
            self.unchosen(),
            key=lambda slot: (
                rank(self.standings.get(slot, default_stats), self.round),
                random_draw(self.seed, self.round, slot),
            ),
        )

    def _draw_by_importance(self) -> None:
        """Draw the round's slots and their gains. A slot that declared no row count is treated like the largest."""
        max_rows = max(1, *(peer.examples for peer in self.live.values()))
        rows = {slot: peer.examples or max_rows for slot, peer in self.live.items()}
        norms = {slot: norm for slot in rows if (norm := self.standings[slot].update_norm) is not None}
        probabilities = inclusion_probabilities(rows, norms, self.participation.sample_size(len(rows)))
        order = self._ranked_unchosen()
        offset = random_draw(self.seed, self.round, -1)  # -1 is no slot's number, so this draw is independent of theirs
        # Rounding may leave the sum of the probabilities below the offset, so that nothing is drawn.
        drawn = systematic_sample(order, probabilities, offset) or order[-1:]
        self.chosen = Slots.of(*drawn)
        self.gains = importance_gains(drawn, rows, probabilities)
