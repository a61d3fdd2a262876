"""The link mode `cell.scheduler`: a resource block and a power for some nodes of each round (docs/methods/wireless.md). Pure."""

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
"""proportional_fair: time constant of a node's mean rate."""
MIN_BYTES_S: Final = 1.0
"""proportional_fair: mean rate of a node that has never sent."""
Pairs = list[tuple[int, int]]
"""(node, block), as row and column of a matrix; each node and each block at most once."""


def max_weight_matching(weights: Floats) -> Pairs:
    """The pairs with the largest sum; those of worth 0 are left out. No worth is negative. ConfigError without scipy."""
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
    """As many pairs of finite seconds as there can be; of all such sets one whose slowest is fastest, and of these the least sum."""
    limits = np.unique(seconds[np.isfinite(seconds)])
    if not len(limits):
        return []

    def matching_size(limit: float) -> int:
        return len(max_weight_matching((seconds <= limit).astype(np.float64)))

    slowest = limits[bisect_left(limits, matching_size(limits[-1]), key=matching_size)]
    return max_weight_matching(np.where(seconds <= slowest, min(seconds.shape) + 1 - seconds / slowest, 0.0))


class BlockEstimates(Struct, frozen=True):
    """Each node on each block, nodes x blocks, at the highest power within the energy budget. A lower power is slower and errs more."""

    power_w: Floats
    bytes_s: Floats
    error_probability: Floats
    seconds: Floats
    """To receive, train and send; infinite where a budget does not hold."""

    @property
    def feasible(self) -> NDArray[np.bool_]:
        return np.isfinite(self.seconds)


class BlockScheduler:
    """A LinkMode."""

    def __init__(self, model: CellModel, seed: int) -> None:
        assert model.scheduler is not None
        self.settings, self.channel, self._seed = model.scheduler, Channel(model), seed
        self.interference_w = np.array(self.settings.interference(model.up_interference_w))
        self.idle_s = self.settings.time_s or 0.0
        self._rates: dict[str, tuple[int, float]] = {}
        """Node -> (the round of its last grant, its mean rate after it)."""

    def estimate_blocks(self, candidates: Sequence[GrantCandidate]) -> BlockEstimates:
        settings, channel = self.settings, self.channel
        facts = np.array(
            [
                (candidate.distance_m, candidate.bytes, candidate.train_s, candidate.train_j, candidate.down_s)
                for candidate in candidates
            ]
        )
        distance_m, size, train_s, train_j, down_s = facts.T[:, :, None]
        unit_sinr = channel.sinr(1.0, distance_m, self.interference_w)
        power_w = channel.max_power_within(unit_sinr, size, (settings.energy_j or math.inf) - train_j)
        bytes_s = channel.bytes_s(power_w * unit_sinr)
        with np.errstate(divide="ignore"):
            seconds = (
                down_s * min(settings.blocks, len(candidates)) + train_s + size / bytes_s
            )  # the chosen share the downlink
        error = (
            np.zeros_like(unit_sinr)
            if settings.waterfall_db is None
            else channel.error_probability(power_w * unit_sinr, settings.waterfall_db)
        )
        return BlockEstimates(
            power_w, bytes_s, error, np.where(seconds <= (settings.time_s or math.inf), seconds, math.inf)
        )

    def grants(self, round_number: int, candidates: Sequence[GrantCandidate]) -> list[Grant]:
        """The draw of an error depends on seed, round and node alone, so that rules are compared on the same fading."""
        estimates, grants = self.estimate_blocks(candidates), []
        for pair in sorted(self._match_blocks(round_number, candidates, estimates)):
            if math.isfinite(estimates.seconds[pair]):
                candidate, error, bytes_s = (
                    candidates[pair[0]],
                    float(estimates.error_probability[pair]),
                    float(estimates.bytes_s[pair]),
                )
                garbled = Random(f"fading-{self._seed}-{round_number}-{candidate.node}").random() < error
                power_w = float(estimates.power_w[pair])
                grants.append(
                    Grant(
                        slot=candidate.slot,
                        block=pair[1],
                        power_w=power_w,
                        bytes=candidate.bytes,
                        bytes_s=bytes_s,
                        error_probability=error,
                        garbled=garbled,
                    )
                )
                self._rates[candidate.node] = (
                    round_number,
                    self._mean_rate(candidate.node, round_number) + bytes_s / RATE_WINDOW_ROUNDS,
                )
        return grants

    def _match_blocks(
        self, round_number: int, candidates: Sequence[GrantCandidate], estimates: BlockEstimates
    ) -> Pairs:
        """A pair that was drawn by lot may break a budget."""
        rule, rng = self.settings.by, Random(f"blocks-{self._seed}-{round_number}")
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
            best = max_weight_matching(
                estimates.feasible
                * np.array([[candidate.rows] for candidate in candidates])
                * (1.0 - estimates.error_probability)
            )
            if rule == "joint":
                return best
            nodes = [node for node, _ in best]
        return list(zip(nodes, rng.sample(range(self.settings.blocks), len(nodes)), strict=True))

    def _mean_rate(self, node: str, round_number: int) -> float:
        last_round, mean = self._rates.get(node, (round_number, 0.0))
        return mean * (1 - 1 / RATE_WINDOW_ROUNDS) ** max(0, round_number - last_round)
