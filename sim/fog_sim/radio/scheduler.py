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
from fog_sim.radio.grants import Applicant, Grant

MEMORY_ROUNDS: Final = 10
"""proportional_fair: time constant of a node's mean rate."""
LEAST_BYTES_S: Final = 1.0
"""proportional_fair: mean rate of a node that has never sent."""
Pairs = list[tuple[int, int]]
"""(node, block), as row and column of a matrix; each node and each block at most once."""


def most_worth(worth: Floats) -> Pairs:
    """The pairs with the largest sum; those of worth 0 are left out. No worth is negative. ConfigError without scipy."""
    try:
        from scipy.optimize import linear_sum_assignment
    except ModuleNotFoundError:
        raise ConfigError("cell.scheduler: scipy solves the assignment of blocks, and is not installed; install it") from None
    return [(int(node), int(block)) for node, block in zip(*linear_sum_assignment(worth, maximize=True), strict=True) if worth[node, block] > 0]


def soonest(seconds: Floats) -> Pairs:
    """As many pairs of finite seconds as there can be; of all such sets one whose slowest is fastest, and of these the least sum."""
    limits = np.unique(seconds[np.isfinite(seconds)])
    if not len(limits):
        return []

    def count(limit: float) -> int:
        return len(most_worth((seconds <= limit).astype(np.float64)))

    slowest = limits[bisect_left(limits, count(limits[-1]), key=count)]
    return most_worth(np.where(seconds <= slowest, min(seconds.shape) + 1 - seconds / slowest, 0.0))


class Prospects(Struct, frozen=True):
    """Each node on each block, nodes x blocks, at the highest power within the energy budget. A lower power is slower and errs more."""

    power_w: Floats
    bytes_s: Floats
    error: Floats
    seconds: Floats
    """To receive, train and send; infinite where a budget does not hold."""

    @property
    def possible(self) -> NDArray[np.bool_]:
        return np.isfinite(self.seconds)


class BlockScheduler:
    """A LinkMode."""

    def __init__(self, model: CellModel, seed: int) -> None:
        assert model.scheduler is not None
        self.rules, self.channel, self._seed = model.scheduler, Channel(model), seed
        self.interference_w = np.array(self.rules.interference(model.up_interference_w))
        self.idle_s = self.rules.time_s or 0.0
        self._rates: dict[str, tuple[int, float]] = {}
        """Node -> (the round of its last grant, its mean rate after it)."""

    def prospects(self, applicants: Sequence[Applicant]) -> Prospects:
        rules, channel = self.rules, self.channel
        facts = np.array([(each.distance_m, each.bytes, each.train_s, each.train_j, each.down_s) for each in applicants])
        distance_m, size, train_s, train_j, down_s = facts.T[:, :, None]
        unit = channel.sinr(1.0, distance_m, self.interference_w)
        power_w = channel.power(unit, size, (rules.energy_j or math.inf) - train_j)
        bytes_s = channel.bytes_s(power_w * unit)
        with np.errstate(divide="ignore"):
            seconds = down_s * min(rules.blocks, len(applicants)) + train_s + size / bytes_s  # the chosen share the downlink
        error = np.zeros_like(unit) if rules.waterfall_db is None else channel.error(power_w * unit, rules.waterfall_db)
        return Prospects(power_w, bytes_s, error, np.where(seconds <= (rules.time_s or math.inf), seconds, math.inf))

    def grants(self, number: int, applicants: Sequence[Applicant]) -> list[Grant]:
        """The draw of an error depends on seed, round and node alone, so that rules are compared on the same fading."""
        prospects, grants = self.prospects(applicants), []
        for pair in sorted(self._pairs(number, applicants, prospects)):
            if math.isfinite(prospects.seconds[pair]):
                each, error, bytes_s = applicants[pair[0]], float(prospects.error[pair]), float(prospects.bytes_s[pair])
                garbled = Random(f"fading-{self._seed}-{number}-{each.node}").random() < error
                power_w = float(prospects.power_w[pair])
                grants.append(Grant(slot=each.slot, block=pair[1], power_w=power_w, bytes=each.bytes, bytes_s=bytes_s, error=error, garbled=garbled))
                self._rates[each.node] = number, self._mean_rate(each.node, number) + bytes_s / MEMORY_ROUNDS
        return grants

    def _pairs(self, number: int, applicants: Sequence[Applicant], prospects: Prospects) -> Pairs:
        """A pair that was drawn by lot may break a budget."""
        rule, lots = self.rules.by, Random(f"blocks-{self._seed}-{number}")
        if rule == "fastest":
            return soonest(prospects.seconds)
        if rule == "proportional_fair":
            means = np.array([[max(LEAST_BYTES_S, self._mean_rate(each.node, number))] for each in applicants])
            return most_worth(prospects.possible * prospects.bytes_s / means)
        if rule == "random":
            nodes = lots.sample(range(len(applicants)), min(len(applicants), self.rules.blocks))
        else:
            best = most_worth(prospects.possible * np.array([[each.rows] for each in applicants]) * (1.0 - prospects.error))
            if rule == "joint":
                return best
            nodes = [node for node, _ in best]
        return list(zip(nodes, lots.sample(range(self.rules.blocks), len(nodes)), strict=True))

    def _mean_rate(self, node: str, number: int) -> float:
        since, mean = self._rates.get(node, (number, 0.0))
        return mean * (1 - 1 / MEMORY_ROUNDS) ** max(0, number - since)
