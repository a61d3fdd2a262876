"""Fits the fleet's baseline from the nodes' sums, and decides for each machine between that and its own.

In the first round the nodes add up their windows, by block of time. In the second they score each block with the fleet's
other blocks, and send histograms, from which the thresholds follow. Their machines' own baselines come with those.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import exp, log
from typing import Annotated, Final

import numpy as np
from msgspec import Meta, Struct
from msgspec.structs import astuple, replace

from fog_common.wire.data.baselines import MAX_LONG_ROWS
from fog_common.wire.data.inputs import Inputs
from fog_learning.array_type import Array
from fog_learning.models.baseline import Amount, Baseline, Coverage, FleetBaselines, Gaussian, MachineBaseline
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
from fog_learning.sums.baseline.outputs import arrays_of
from fog_learning.sums.baseline.sampling import Points

BIN_COUNT: Final = 384
BIN_EDGES: Final = 2.0 ** (np.arange(BIN_COUNT) / 16)
"""The upper edges of the histograms of distances."""
MAX_CYCLE_SPREAD: Final = 0.25
"""The fleet has a long window if the logarithms of its machines' cycles have at most this standard deviation."""
FLEET_MARGIN: Final = 1.35
"""On top of the usual one, because the fleet's baseline also judges machines that it has not seen."""
MAX_ALARM_SHARE: Final = 0.05
MAX_DULLING: Final = 1.25
"""The fleet's baseline is as good as a machine's own if it needs at most this much more of any change for an alarm."""
MAX_RESTLESS_DULLING: Final = 12.0
"""The same for the median over the quantities of a very restless machine."""
MIN_CYCLING_SHARE: Final = 0.15
"""A machine keeps its own baseline, which notices a stop, if this share of its quantities follows a cycle."""
MIN_RESTLESSNESS: Final = 2.0
"""A machine is restless if its threshold is this many times that of Gaussian noise with the same mean distance."""
MIN_RESTLESS_WINDOWS: Final = 2000
"""Any short recording looks restless."""
MIN_SPREAD_OUTLIERS: Final = 250
"""One odd reading is in 10 windows, so with these each block has about 5."""


class Offer(Struct, frozen=True):
    """What a node sends of one machine."""

    machine: MachineBaseline
    histogram: Annotated[tuple[Amount, ...], Meta(max_length=BIN_COUNT)] = ()
    """The distances of its short windows from the fleet's baseline. In a refit, it is empty unless that may be chosen."""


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

    def baselines(self, sums: Arrays, histograms: Array, offers: Sequence[Offer]) -> FleetBaselines:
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
        by_name = {offer.machine.name: offer for offer in sorted(offers, key=lambda offer: offer.machine.coverage.rows)}
        machines = [_decide(by_name[name], fleet) for name in sorted(by_name)]
        machine_count = round(sums["machines"][0])
        if machine_count == len(offers) == 1 and offers[0].machine.own:
            fleet, machines = offers[0].machine.own, [replace(offers[0].machine, uses_own=True)]
        coverage = _with_scores(Coverage(*sums["coverage"].clip(0).tolist()), histograms[0], short)
        if machines:
            coverage = _total(machines)
        optional = {*np.flatnonzero(sums["lacking"] > 0.5).tolist()}.union(*(machine.lacks for machine in machines))
        model = FleetBaselines(
            fleet, tuple(machines), tuple(sorted(optional)), len(machines) or machine_count, coverage
        )
        return replace(model, conditions=self._conditions)

    def refitted(
        self, parent: FleetBaselines, sums: Arrays, histograms: Array, offers: Sequence[Offer]
    ) -> FleetBaselines:
        """Replace the offered machines. The fleet's baseline is replaced only by one from more rows."""
        machines = {each.name: each for each in (*parent.machines, *(offer.machine for offer in offers))}
        fleet, fleet_rows = parent.fleet, parent.fleet_rows or parent.coverage.rows
        if (rows := round(sums["coverage"][0])) >= max(1, fleet_rows):
            learned = self.baselines(sums, histograms, [offer for offer in offers if offer.histogram])
            for name, each in machines.items():  # whoever is not refitted must be judged as before
                machines[name] = replace(each, own=parent.baseline_of(each), uses_own=True)
            machines |= {each.name: each for each in learned.machines}
            fleet, fleet_rows = learned.fleet, min(rows, 1e15)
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


def _decide(offer: Offer, fleet: Baseline) -> MachineBaseline:
    machine = offer.machine
    coverage = _with_scores(machine.coverage, np.array(offer.histogram), fleet.states[0])
    is_quiet = coverage.alarms < MAX_ALARM_SHARE * coverage.windows
    if machine.own is None or (is_quiet and _fleet_is_better(machine.own, machine.coverage, fleet)):
        return replace(machine, coverage=coverage, uses_own=False)
    return replace(machine, uses_own=True)


def _fleet_is_better(own: Baseline, coverage: Coverage, fleet: Baseline) -> bool:
    """The fleet has seen more, but is less sensitive where the machines differ.

    That is worth its price only for a restless machine, whose recording keeps bringing something new.
    """
    own_gain, fleet_gain = (
        np.min([np.linalg.norm(arrays_of(state)[1], axis=1) for state in each.states], 0) for each in (own, fleet)
    )
    is_watched = own_gain > 0
    if not is_watched.any() or not fleet_gain[is_watched].all():
        return False
    dulling = own_gain[is_watched] / fleet_gain[is_watched]
    quantities = len(dulling) // 2
    cycling = np.count_nonzero(arrays_of(own.long)[1].any(1)) / len(dulling) if own.long else 0.0
    threshold = own.states[0].threshold
    restlessness = threshold / noise_threshold(threshold * coverage.score_sum / max(1, coverage.windows))
    if cycling < MIN_CYCLING_SHARE and restlessness > MIN_RESTLESSNESS and coverage.windows >= MIN_RESTLESS_WINDOWS:
        return bool(np.median(dulling[:quantities]) <= min(MAX_RESTLESS_DULLING, restlessness**2))
    return len(own.states) == 1 and own.long is None and bool(dulling.max() <= MAX_DULLING)
