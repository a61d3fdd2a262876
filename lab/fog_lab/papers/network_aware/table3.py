"""Network-aware learning, Table III: what movement saves, with perfect and estimated information and with capacities."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from statistics import fmean
from typing import Final

from msgspec.structs import replace

from fog_lab.papers.base import ExperimentSettings, Outcome, ResultTable, TableRow, above, held, mean_row, mean_std, points_above
from fog_lab.papers.network_aware.fleet import SETTINGS, MovingFleet, Setting, mean
from fog_lab.papers.network_aware.runs import PARTS, Plans, cost_seeds, opened, planned_accuracy, planned_costs

PAPER: Final[dict[Setting, tuple[float, float]]] = {"A": (0.8289, 0.48), "B": (0.9024, 0.26), "C": (0.8924, 0.23), "D": (0.8210, 0.24)}
"""(accuracy, unit cost)."""
CHEAP_FIRST: Final[tuple[Setting, ...]] = ("C", "D", "B", "A")
BEST_FIRST: Final[tuple[Setting, ...]] = ("B", "C", "A", "D")
ERROR_COSTS: Final = (0.3, 0.5, 0.7, 1.0)
READINGS: Final = {"costs anew in each interval": False, "costs drawn once": True}
"""Title -> MovingFleet.lasting."""


def run(settings: ExperimentSettings, fleet: MovingFleet | None = None, models: Sequence[str] = ()) -> Outcome:
    """fleet, models: for tests."""
    fleet, seeds = fleet or MovingFleet(), settings.repeat(full=5, quick=1)
    models = models or (("MLP",) if settings.quick else ("MLP", "CNN"))
    outcome = opened(fleet, settings, seeds)
    outcome.assumptions += [
        *(f"{setting}: {what}." for setting, what in SETTINGS.items()),
        f"Estimates are averages of the {fleet.period} intervals before; in the first {fleet.period} nothing moves.",
        "Averages predict nothing if costs are drawn again in each interval, as the paper's c_i(t) ~ U(0, 1) says. "
        "So there is a second interpretation, in which each node and each link keeps its cost.",
        "Capacities are the paper's, C_i ~ U(0, 4 max D) and C_ij ~ U(0, 4 max D / n), rounded down to whole points. With 10 nodes none has to be scaled. What a "
        "link or a receiver cannot take stays with its sender; what a node cannot process is discarded.",
    ]
    for reading, lasting in READINGS.items():
        _costs(outcome, settings, reading, replace(fleet, lasting=lasting))
    for model in models:
        _accuracies(outcome, settings, model, fleet, seeds)
    return outcome


def _costs(outcome: Outcome, settings: ExperimentSettings, reading: str, fleet: MovingFleet) -> None:
    plans: dict[str, Plans] = {setting: partial(fleet.planned, setting) for setting in SETTINGS}
    plans |= {f"B, f = {error_cost:g}": partial(replace(fleet, error_cost=error_cost).planned, "B") for error_cost in ERROR_COSTS}
    runs = settings.by_seed({case: partial(planned_costs, each) for case, each in plans.items()}, cost_seeds(settings), reading)
    costs = {setting: runs[setting] for setting in SETTINGS}
    units = {setting: [each.unit for each in found] for setting, found in costs.items()}
    for setting, values in units.items():
        ours, std = mean_std(values)
        outcome.rows.append(TableRow(row=f"{setting}, {reading}", column="unit cost", paper=PAPER[setting][1], ours=ours, std=std, unit="per point"))
    cells = [[setting, *(f"{mean(found, part):.3f}" for part in PARTS)] for setting, found in costs.items()]
    outcome.tables.append(ResultTable(f"Costs per point, and fractions of the points; {reading}", ("setting", *PARTS), cells))
    outcome.findings += [above(f"{reading}: {a} costs less than {b}", units[b], units[a]) for a, b in pairwise(CHEAP_FIRST)]
    theirs = 1 - PAPER["B"][1] / PAPER["A"][1]
    for error_cost in ERROR_COSTS:
        saved = [1 - moved.unit / unmoved for moved, unmoved in zip(runs[f"B, f = {error_cost:g}"], units["A"], strict=True)]
        ours = fmean(saved)
        outcome.rows.append(mean_row(reading, f"saving of B against A, f = {error_cost:g}", saved, "fraction", theirs))
        if error_cost == fleet.error_cost:
            outcome.findings.append(held(f"{reading}: B saves at least the paper's {theirs:.0%}", ours >= theirs, f"{ours:.0%}"))


def _accuracies(outcome: Outcome, settings: ExperimentSettings, model: str, fleet: MovingFleet, seeds: range) -> None:
    def training(setting: Setting, lasting: bool) -> partial[float]:
        moving = fleet if setting == "A" else replace(fleet, lasting=lasting)  # without movement both readings are one run
        return partial(planned_accuracy, moving, model, partial(moving.planned, setting))

    cases = {(setting, reading): training(setting, lasting) for reading, lasting in READINGS.items() for setting in SETTINGS}
    runs = settings.by_seed(cases, seeds, model)
    for reading in READINGS:
        found = {setting: runs[setting, reading] for setting in SETTINGS}
        for setting in SETTINGS:
            paper = PAPER[setting][0] if model == "CNN" else None
            outcome.rows.append(mean_row(f"{setting}, {reading}", f"accuracy, {model}", found[setting], "accuracy", paper))
        outcome.findings += [
            points_above(f"{model}, {reading}: B is more accurate than A", found["B"], found["A"]),
            points_above(f"{model}, {reading}: C is at most 2 points below B", found["C"], found["B"], -2.0),
            *(points_above(f"{model}, {reading}: {a} is more accurate than {b}", found[a], found[b]) for a, b in pairwise(BEST_FIRST)),
        ]
