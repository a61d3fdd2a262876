"""The scheduler of a simulated LTE cell, which gives some nodes a resource block and a transmit power in each round.

Only those nodes may upload their model updates, and each has a budget of time and energy for the round. The model
follows Chen et al. 2021, "A joint learning and communications framework for federated learning over wireless networks".
The setting `by` of the section `cell.scheduler` chooses the rule (docs/methods/wireless.md):

- `joint` maximises the expected number of training examples (`rows`) behind the updates that arrive intact.
- `random_blocks` takes the nodes that `joint` would, on random blocks, and `random` chooses both at random.
- `proportional_fair` maximises the sum of the nodes' rates, each relative to its recent mean.
- `fastest` takes as many nodes as can send, such that the slowest finishes soonest.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from random import Random
from typing import Final

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from fog_common.errors import ConfigError
from fog_learning.protocols.offload.movement.problem import Floats
from fog_sim.links import CellModel
from fog_sim.radio.channel import Channel
from fog_sim.radio.grants import Grant, GrantCandidate

RATE_WINDOW_ROUNDS: Final = 10
"""The time constant of a node's moving average rate, for the rule `proportional_fair`."""
MIN_BYTES_S: Final = 1.0
"""The average rate that `proportional_fair` assumes for a node that has never sent."""
Pairs = list[tuple[int, int]]
"""A matching, as (node, block) indices into a matrix. Each node and each block appears at most once."""


def max_weight_matching(weights: Floats) -> Pairs:
    """Return the matching with the largest total weight, without pairs of weight 0.

    No weight may be negative. Raises ConfigError if scipy is not installed.
    """
    try:
        from scipy.optimize import linear_sum_assignment
    except ModuleNotFoundError:
        raise ConfigError(
            "cell.scheduler: scipy solves the assignment of blocks, and is not installed; install it"
        ) from None
    return [
        (int(node), int(block))
        for node, block in zip(*linear_sum_assignment(weights, maximize=True), strict=True)
        if weights[node, block] > 0
    ]


def bottleneck_matching(seconds: Floats) -> Pairs:
    """Return a largest matching among the pairs with finite times.

    Among those, it minimises the time of the slowest pair, and then the sum of the times.
    """
    limits = np.unique(seconds[np.isfinite(seconds)])
    if not len(limits):
        return []

    def matching_size(limit: float) -> int:
        return len(max_weight_matching((seconds <= limit).astype(np.float64)))

    # Bisect for the smallest time limit that still allows a matching of the largest size.
    slowest = limits[bisect_left(limits, matching_size(limits[-1]), key=matching_size)]
    # The constant makes one more pair outweigh any saving of time.
    return max_weight_matching(np.where(seconds <= slowest, min(seconds.shape) + 1 - seconds / slowest, 0.0))


class BlockEstimates(Struct, frozen=True):
    """Estimates for every node on every block, as matrices of nodes by blocks.

    They assume the highest power within the energy budget, because a lower one is slower and loses more updates.
    """

    power_w: Floats
    bytes_s: Floats
    error_probability: Floats
    seconds: Floats
    """The time to receive, train and send. It is infinite where a budget would be exceeded."""

    @property
    def feasible(self) -> NDArray[np.bool_]:
        return np.isfinite(self.seconds)


class BlockScheduler:
    """Assigns resource blocks to nodes by the configured rule."""

    def __init__(self, model: CellModel, seed: int) -> None:
        assert model.scheduler is not None
        self.settings = model.scheduler
        self.channel = Channel(model)
        self._seed = seed
        self.interference_w = np.array(self.settings.interference(model.up_interference_w))
        self.idle_s = self.settings.time_s or 0.0
        """The duration of a round in which no node may send."""
        self._rates: dict[str, tuple[int, float]] = {}
        """For each node, the round of its last grant and its average rate after that round."""

    def estimate_blocks(self, candidates: Sequence[GrantCandidate]) -> BlockEstimates:
        settings, channel = self.settings, self.channel
        candidate_table = np.array(
            [
                (candidate.distance_m, candidate.bytes, candidate.train_s, candidate.train_j, candidate.down_s)
                for candidate in candidates
            ]
        )
        distance_m, update_bytes, train_s, train_j, down_s = candidate_table.T[:, :, None]
        sinr_per_watt = channel.sinr(1.0, distance_m, self.interference_w)
        power_w = channel.max_power_within(sinr_per_watt, update_bytes, (settings.energy_j or math.inf) - train_j)
        bytes_s = channel.bytes_s(power_w * sinr_per_watt)
        with np.errstate(divide="ignore"):
            # The chosen nodes share the downlink.
            seconds = down_s * min(settings.blocks, len(candidates)) + train_s + update_bytes / bytes_s
        if settings.waterfall_db is None:  # without an SINR threshold, no update is lost
            error = np.zeros_like(sinr_per_watt)
        else:
            error = channel.error_probability(power_w * sinr_per_watt, settings.waterfall_db)
        in_time = seconds <= (settings.time_s or math.inf)
        return BlockEstimates(power_w, bytes_s, error, np.where(in_time, seconds, math.inf))

    def grants(self, round_number: int, candidates: Sequence[GrantCandidate]) -> list[Grant]:
        """Return the grants for a round, each of which is one node's permission to send.

        The draw for a packet error depends only on the seed, the round and the node, so that different rules are
        compared on the same fading.
        """
        estimates = self.estimate_blocks(candidates)
        grants = []
        for pair in sorted(self._match_blocks(round_number, candidates, estimates)):
            if math.isfinite(estimates.seconds[pair]):
                candidate_index, block = pair
                candidate = candidates[candidate_index]
                error = float(estimates.error_probability[pair])
                bytes_s = float(estimates.bytes_s[pair])
                grants.append(
                    Grant(
                        slot=candidate.slot,  # the number of the node's part of the training data
                        block=block,
                        power_w=float(estimates.power_w[pair]),
                        bytes=candidate.bytes,
                        bytes_s=bytes_s,
                        error_probability=error,
                        garbled=Random(f"fading-{self._seed}-{round_number}-{candidate.node}").random() < error,
                    )
                )
                mean_rate = self._mean_rate(candidate.node, round_number) + bytes_s / RATE_WINDOW_ROUNDS
                self._rates[candidate.node] = (round_number, mean_rate)
        return grants

    def _match_blocks(
        self, round_number: int, candidates: Sequence[GrantCandidate], estimates: BlockEstimates
    ) -> Pairs:
        """Match nodes to blocks by the configured rule. The random rules may return pairs that exceed a budget."""
        rule = self.settings.by
        rng = Random(f"blocks-{self._seed}-{round_number}")
        if rule == "fastest":
            return bottleneck_matching(estimates.seconds)
        if rule == "proportional_fair":
            means = np.array(
                [[max(MIN_BYTES_S, self._mean_rate(candidate.node, round_number))] for candidate in candidates]
            )
            return max_weight_matching(estimates.feasible * estimates.bytes_s / means)
        if rule == "random":
            nodes = rng.sample(range(len(candidates)), min(len(candidates), self.settings.blocks))
        else:
            examples = np.array([[candidate.rows] for candidate in candidates])
            best = max_weight_matching(estimates.feasible * examples * (1.0 - estimates.error_probability))
            if rule == "joint":
                return best
            nodes = [node for node, _ in best]
        return list(zip(nodes, rng.sample(range(self.settings.blocks), len(nodes)), strict=True))

    def _mean_rate(self, node: str, round_number: int) -> float:
        """Return a node's moving average rate, decayed for the rounds since its last grant."""
        last_round, mean = self._rates.get(node, (round_number, 0.0))
        return mean * (1 - 1 / RATE_WINDOW_ROUNDS) ** max(0, round_number - last_round)
