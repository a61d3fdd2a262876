"""A machine's recent baseline: a Gaussian for each of its states, from the sums of its last seven days.

The windows of a change that lasts go into a *layer* of their own. All layers give the shape, and only the newest gives
the place. So a step does not blunt the baseline, and a fault that is over can be taken out again.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import sqrt
from typing import Annotated, Final, NamedTuple

import numpy as np
from msgspec import Meta, Struct

from fog_learning.array_type import Array
from fog_learning.models.baseline import Gaussian
from fog_learning.sums.baseline.gaussians import MARGIN, MIN_THRESHOLD, BlockGaussian, constant_floor, products_of
from fog_learning.sums.baseline.outputs import MAX_OFFSET

DAYS: Final = 7
MAX_BLOCKS: Final = 128
MIN_WINDOWS: Final = 10
MAX_HELD_SHARE: Final = 0.05
REACH: Final = 10.0
"""It explains scores of up to so many times the mean of its worst day, less 1. So however blunt, it hides no gross fault,
and none at all while the learned baseline fits.
"""
TAIL_DEVIATIONS: Final = 6.0
"""Sums give the mean distance and no quantile. Noise has its 99 % at 2.3 deviations, and real readings at about these."""
FEW_WINDOWS: Final = 100
"""So few have shown little of the tail, and double the threshold."""
FLOORS: Final = (1e-6, 0.005)
"""The least variance in the short and in the long window, as a share of the quantity's own."""

Reach = Annotated[float, Meta(ge=1)]


class States(NamedTuple):
    short: tuple[Gaussian, ...] = ()
    long: tuple[Gaussian, ...] = ()
    reaches: tuple[Reach, Reach] = (1.0, 1.0)
    """The highest learned score that each of the two may explain."""


class Block(Struct, array_like=True):
    """One day's windows of one state. `products` are those of `products_of`, taken around `shift`."""

    day: int
    layer: int
    view: Annotated[int, Meta(ge=0, le=1)]
    state: float
    shift: bytes
    products: bytes
    score_sum: float = 0.0

    def fits(self, quantities: int) -> bool:
        has_sizes = (len(self.shift), len(self.products)) == (16 * quantities, 72 * quantities**2)
        return has_sizes and bool((abs(np.frombuffer(self.shift + self.products)) < 1e100).all()) and self.windows >= 1

    @property
    def windows(self) -> float:
        return float(self.around().diagonal()[: len(self.shift) // 16].max())

    @property
    def mean(self) -> Array:
        shift, products = np.frombuffer(self.shift), self.around()
        totals = np.tile(products[len(shift) // 2 :, : len(shift) // 2], 2).diagonal()
        return np.asarray(shift + totals / max(1.0, self.windows))

    def around(self, shift: Array | None = None) -> Array:
        """Return the products around another shift."""
        quantities = len(self.shift) // 16
        products = np.frombuffer(self.products).reshape(3 * quantities, -1)
        if shift is None:
            return products
        move = np.eye(3 * quantities)
        move[:quantities, quantities:] = np.tile(np.eye(quantities), 2) * (np.frombuffer(self.shift) - shift)
        return np.asarray(move.T @ products @ move)


class RecentBaseline(Struct):
    states: States = States()
    layers: list[int] = []
    """The ids of the changes that have one, the oldest first. The first layer of all is 0."""
    blocks: list[Block] = []
    day: int = 0

    @property
    def layer(self) -> int:
        return self.layers[-1] if self.layers else 0

    def add(self, layer: int, view: int, state: float, scores: Array, features: Array) -> None:
        features, key = features.clip(-MAX_OFFSET, MAX_OFFSET), (self.day, layer, view, state)
        block = next((each for each in self.blocks if (each.day, each.layer, each.view, each.state) == key), None)
        shift = np.frombuffer(block.shift) if block else np.nan_to_num(features.mean(0))
        products = products_of(features - shift)
        if block:
            block.products = (block.around() + products).tobytes()
        else:
            self.blocks = [*self.blocks[1 - MAX_BLOCKS :], block := Block(*key, shift.tobytes(), products.tobytes())]
        block.score_sum += float(scores.sum())

    def go_back(self, change: int, before: States) -> None:
        """Forget a change that is over, and all later ones."""
        self.states, self.layers = before, [layer for layer in self.layers if layer < change]

    def end_day(self, conditions: Sequence[int]) -> None:
        self.day += 1
        self.blocks = [each for each in self.blocks if each.day >= self.day - DAYS and each.layer in (0, *self.layers)]
        del self.layers[:-MAX_BLOCKS]
        groups: dict[tuple[int, float], list[Block]] = {}
        for block in self.blocks:
            groups.setdefault((block.view, block.state), []).append(block)
        states: list[list[Gaussian]] = [[], []]
        reaches = [1.0, 1.0]
        for (view, _), blocks in groups.items():
            reach = REACH * max(each.score_sum / max(MIN_WINDOWS / 2, each.windows) for each in blocks) - 1
            if reach > 1 and sum(each.windows for each in blocks) >= MIN_WINDOWS:
                states[view].append(_fit(blocks, conditions))
                reaches[view] = max(reaches[view], reach)
        self.states = States(tuple(states[0]), tuple(states[1]), (reaches[0], reaches[1]))

    def summary(self) -> RecentBaseline:
        """Return one in which the days are added up, so that it is small and tells nothing of a single day."""
        totals: dict[tuple[int, int, float], Block] = {}
        for block in (each for each in self.blocks if each.day < self.day):
            key = block.layer, block.view, block.state
            total = totals.setdefault(key, Block(self.day - DAYS // 2, *key, block.shift, bytes(len(block.products))))
            total.products = (total.around() + block.around(np.frombuffer(total.shift))).tobytes()
            total.score_sum += block.score_sum
        for total in totals.values():
            total.shift, total.products = total.mean.tobytes(), total.around(total.mean).tobytes()
        blocks = [each for each in totals.values() if each.windows >= MIN_WINDOWS]
        return RecentBaseline(self.states, self.layers, blocks, self.day)


def _fit(blocks: list[Block], conditions: Sequence[int]) -> Gaussian:
    places = {}
    for layer in {each.layer for each in blocks}:
        own = [each for each in blocks if each.layer == layer]
        places[layer] = np.average([each.mean for each in own], 0, [each.windows for each in own])
    sums, place = np.array([each.around(places[each.layer]) for each in blocks]), places[max(places)]
    levels, spreads = np.split(place, 2)
    windows = sum(each.windows for each in blocks)
    variances, spread_variances = np.split(sums.sum(0).diagonal()[len(levels) :] / windows, 2)
    deviations = np.sqrt(variances.clip(0) + spreads**4)
    deviations[deviations < 1e-9 * abs(levels)] = 0
    floor = FLOORS[blocks[0].view] * np.append(deviations**2, deviations) + constant_floor(levels, deviations)
    # A held value changes in few windows, and its usual step must not be an alarm.
    share = spreads**2 / (spreads**2 + spread_variances).clip(1e-300)
    is_held = (share < MAX_HELD_SHARE) & (share * windows >= MIN_WINDOWS)
    floor[len(levels) :] += is_held * spread_variances / share.clip(1e-9) / 4
    model = BlockGaussian(sums, floor, place, np.ones(len(place)), conditions=conditions)
    mean = model.unseen_mean_distance()
    threshold = MARGIN * (mean + TAIL_DEVIATIONS * sqrt(2 * mean)) * (1 + (FEW_WINDOWS / windows) ** 2)
    return model.stored(min(1e15, max(MIN_THRESHOLD, threshold)))
