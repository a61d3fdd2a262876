"""Fits the fleet's baseline from the nodes' sums. It judges the machines that have none of their own.

In the first round the nodes add up their windows, by block of time. In the second they score each block with the fleet's
other blocks, and send histograms, from which the thresholds follow. Their machines' own baselines come with those.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import exp, log
from typing import Final

import numpy as np
from msgspec.structs import astuple, replace

from fog_common.wire.data.baselines import MAX_LONG_ROWS
from fog_common.wire.data.inputs import Inputs
from fog_learning.array_type import Array
from fog_learning.models.baseline import Baseline, Coverage, FleetBaselines, Gaussian, MachineBaseline
from fog_learning.strategies.base import Arrays
from fog_learning.sums.base import symmetric_matrix, upper_triangle
from fog_learning.sums.baseline.gaussians import (
    BLOCKS,
    BlockGaussian,
    block_sums,
    noise_threshold,
    threshold_of,
    weighted_quantile,
)
from fog_learning.sums.baseline.machine import FLOOR, LONG_FLOOR, MachineFit, blocks_of
from fog_learning.sums.baseline.sampling import Points

BIN_COUNT: Final = 384
BIN_EDGES: Final = 2.0 ** (np.arange(BIN_COUNT) / 16)
"""The upper edges of the histograms of distances."""
MAX_CYCLE_SPREAD: Final = 0.25
"""The fleet has a long window if the logarithms of its machines' cycles have at most this standard deviation."""
FLEET_MARGIN: Final = 1.35
"""On top of the usual one, because the fleet's baseline also judges machines that it has not seen."""
MIN_SPREAD_OUTLIERS: Final = 250
"""One odd reading is in 10 windows, so with these each block has about 5."""


class FleetSums:
    """The sums of a job with these inputs. An axis of length 2 is for the short and the long windows."""

    def __init__(self, inputs: Inputs, conditions: tuple[int, ...] = ()) -> None:
        self._quantities, self._conditions = len(inputs.features), conditions
        self._shift = np.append(inputs.shift, np.zeros(self._quantities))
        self._scale = np.append(inputs.divide, np.sqrt(inputs.divide))

    def empty(self) -> Arrays:
        width = 3 * self._quantities
        return {
            "products": np.zeros((2, BLOCKS, width * (width + 1) // 2)),
            "machines": np.zeros(1),
            "lacking": np.zeros(self._quantities),
            "long_rows": np.zeros(3),  # the powers 0 to 2 of the logarithm
            "coverage": np.zeros(3),
            "histograms": np.zeros((2, BIN_COUNT)),
        }

    def add(self, sums: Arrays, fit: MachineFit, coverage: Coverage) -> None:
        for view, points in enumerate(_views(fit)):
            products = block_sums((points.features - self._shift) / self._scale, points.weights, _shared_blocks(points))
            sums["products"][view] += [*map(upper_triangle, products)]
        sums["machines"] += 1
        sums["lacking"][[*fit.lacks]] += 1
        sums["coverage"] += astuple(coverage)[:3]
        if fit.baseline.long:
            sums["long_rows"] += log(fit.baseline.long_rows) ** np.arange(3)

    def gaussians(self, sums: Arrays) -> list[BlockGaussian]:
        return [
            BlockGaussian(
                np.array([symmetric_matrix(block, 3 * self._quantities) for block in products]),
                np.repeat(floor, self._quantities),
                self._shift,
                self._scale,
                conditions=self._conditions,
            )
            for products, floor in zip(sums["products"], (FLOOR, LONG_FLOOR), strict=True)
        ]

    def baselines(self, sums: Arrays, histograms: Array, offers: Sequence[MachineBaseline]) -> FleetBaselines:
        short, long = (
            model.stored(
                FLEET_MARGIN * threshold_of(BIN_EDGES, counts)
                if counts.sum() > 0.5
                else noise_threshold(2 * self._quantities)
            )
            for model, counts in zip(self.gaussians(sums), histograms, strict=True)
        )
        long_rows = _common_long_rows(sums)
        fleet = Baseline((short,), long if long_rows else None, long_rows)
        # Where two nodes have recorded one machine, the longer recording counts.
        by_name = {each.name: each for each in sorted(offers, key=lambda each: each.coverage.rows)}
        machines = [by_name[name] for name in sorted(by_name)]
        machine_count = round(sums["machines"][0])
        if machine_count == len(offers) == 1 and offers[0].own:
            fleet = offers[0].own
        coverage = _total(machines) if machines else Coverage(*sums["coverage"].clip(0).tolist())
        if not coverage.windows:
            coverage = _with_scores(coverage, histograms[0], short)
        optional = {*np.flatnonzero(sums["lacking"] > 0.5).tolist()}.union(*(machine.lacks for machine in machines))
        model = FleetBaselines(
            fleet, tuple(machines), tuple(sorted(optional)), len(machines) or machine_count, coverage
        )
        return replace(model, conditions=self._conditions)

    def refitted(
        self, parent: FleetBaselines, sums: Arrays, histograms: Array, offers: Sequence[MachineBaseline]
    ) -> FleetBaselines:
        """Replace the offered machines. The fleet's baseline is replaced only by one from more rows."""
        machines = {each.name: each for each in (*parent.machines, *offers)}
        fleet, fleet_rows = parent.fleet, parent.fleet_rows or parent.coverage.rows
        if (rows := round(sums["coverage"][0])) >= max(1, fleet_rows):
            newcomers = {each.name for each in offers if not each.teaching.outcomes}
            for name in machines.keys() - newcomers:  # whoever is not refitted, or has verdicts, is judged as before
                machines[name] = replace(machines[name], own=parent.baseline_of(machines[name]), uses_own=True)
            fleet, fleet_rows = self.baselines(sums, histograms, offers).fleet, min(rows, 1e15)
        members = tuple(machines.values())
        optional = tuple(sorted({*parent.optional}.union(*(each.lacks for each in members))))
        model = FleetBaselines(fleet, members, optional, len(members), _total(members), fleet_rows=fleet_rows)
        return replace(model, conditions=parent.conditions)


def _total(machines: Sequence[MachineBaseline]) -> Coverage:
    figures = [astuple(Coverage()), *(astuple(machine.coverage) for machine in machines)]
    return Coverage(*np.sum(figures, 0).clip(0, 1e15).tolist())


def histograms_of(fit: MachineFit, models: Sequence[BlockGaussian]) -> Array:
    histograms = np.zeros((2, BIN_COUNT))
    for view, points in enumerate(_views(fit)):
        distances = models[view].unseen_distances(points.features, _shared_blocks(points))
        histograms[view] = np.bincount(np.searchsorted(BIN_EDGES[:-1], distances), points.weights, BIN_COUNT)
    return histograms


def _shared_blocks(points: Points) -> Array:
    """Return each window's block. Rare outliers all go into the first, because a block with one would show it."""
    low, high = (weighted_quantile(points.features, points.weights, share) for share in (0.1, 0.9))
    is_far = abs(points.features - points.features.clip(low, high)) > 2 * (high - low)
    return np.where(is_far[:, points.weights @ is_far < MIN_SPREAD_OUTLIERS].any(1), 0, blocks_of(points))


def _views(fit: MachineFit) -> list[Points]:
    return [fit.short, fit.long] if fit.baseline.long else [fit.short]


def _common_long_rows(sums: Mapping[str, Array]) -> int:
    count, total, squares = sums["long_rows"].tolist()
    if count < max(0.5, sums["machines"][0] - 0.5) or squares / count - (total / count) ** 2 > MAX_CYCLE_SPREAD**2:
        return 0
    return round(exp(min(total / count, log(MAX_LONG_ROWS))))


def _with_scores(coverage: Coverage, histogram: Array, gaussian: Gaussian) -> Coverage:
    scores, counts = BIN_EDGES / gaussian.threshold, histogram.clip(0)
    figures = np.clip([counts.sum(), counts[scores > 1].sum(), counts @ scores], 0, 1e15)
    return Coverage(*astuple(coverage)[:3], *figures.tolist())
