"""Reproduces Table III of network-aware learning (Tu et al. 2020): what moving data between nodes saves.

The paper compares four settings. In A nothing moves, B plans with known costs, C with costs estimated from the past,
and D adds capacity limits to C.

In the paper's symbols, f (`error_cost`) is the cost of discarding a point, and c_i(t) that of processing one on node i.
C_i and C_ij are the capacities of a node and a link, and "max D" is the largest number of arrivals.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from statistics import fmean
from typing import Final

from msgspec.structs import replace

from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    mean_row,
    summary_row,
    verdict_above,
    verdict_accuracy_above,
)
from fog_lab.papers.network_aware.fleet import SETTINGS, OffloadingFleet, Setting
from fog_lab.papers.network_aware.runs import (
    PlanFactory,
    cost_seeds,
    costs_table,
    new_outcome,
    planned_accuracy,
    planned_costs,
)

PAPER: Final[dict[Setting, tuple[float, float]]] = {
    "A": (0.8289, 0.48),
    "B": (0.9024, 0.26),
    "C": (0.8924, 0.23),
    "D": (0.8210, 0.24),
}
PAPER_ORDER_BY_COST: Final[tuple[Setting, ...]] = ("C", "D", "B", "A")
"""The settings from the cheapest to the most expensive."""
PAPER_ORDER_BY_ACCURACY: Final[tuple[Setting, ...]] = ("B", "C", "A", "D")
"""The settings from the most accurate to the least."""
ERROR_COSTS: Final = (0.3, 0.5, 0.7, 1.0)
INTERPRETATIONS: Final = {"costs anew in each interval": False, "costs drawn once": True}
"""The two readings of how the paper draws its costs, each with its value of `OffloadingFleet.static_costs`."""


def run(
    settings: ExperimentSettings, fleet: OffloadingFleet = OffloadingFleet(), models: Sequence[str] = ()
) -> ExperimentOutcome:
    seeds = settings.seed_range(full=5, quick=1)
    models = models or (("MLP",) if settings.quick else ("MLP", "CNN"))
    outcome = new_outcome(fleet, settings, seeds)
    outcome.assumptions += [
        *(f"{setting}: {description}." for setting, description in SETTINGS.items()),
        f"Estimates are averages of the {fleet.period} intervals before; in the first {fleet.period} nothing moves.",
        "Averages predict nothing if costs are drawn again in each interval, as the paper's c_i(t) ~ U(0, 1) says. "
        "So there is a second interpretation, in which each node and each link keeps its cost.",
        "Capacities are the paper's, C_i ~ U(0, 4 max D) and C_ij ~ U(0, 4 max D / n), rounded down to whole points. "
        "With 10 nodes none has to be scaled. What a link or a receiver cannot take stays with its sender; "
        "what a node cannot process is discarded.",
    ]
    for interpretation, static_costs in INTERPRETATIONS.items():
        _report_costs(outcome, settings, interpretation, replace(fleet, static_costs=static_costs))
    for model in models:
        _report_accuracies(outcome, settings, model, fleet, seeds)
    return outcome


def _report_costs(
    outcome: ExperimentOutcome, settings: ExperimentSettings, interpretation: str, fleet: OffloadingFleet
) -> None:
    plans: dict[str, PlanFactory] = {setting: partial(fleet.make_plan, setting) for setting in SETTINGS}
    plans |= {
        f"B, f = {error_cost:g}": partial(replace(fleet, error_cost=error_cost).make_plan, "B")
        for error_cost in ERROR_COSTS
    }
    runs = settings.run_per_seed(
        {case: partial(planned_costs, make_plan) for case, make_plan in plans.items()},
        cost_seeds(settings),
        interpretation,
    )
    costs = {setting: runs[setting] for setting in SETTINGS}
    unit_costs = {setting: [each.unit for each in seed_costs] for setting, seed_costs in costs.items()}
    for setting, values in unit_costs.items():
        _, paper_cost = PAPER[setting]
        outcome.rows.append(
            summary_row(f"{setting}, {interpretation}", "unit cost", values, "per point", paper=paper_cost)
        )
    outcome.tables.append(costs_table(costs, "setting", f"; {interpretation}"))
    outcome.findings += [
        verdict_above(
            f"{interpretation}: {cheaper} costs less than {costlier}", unit_costs[costlier], unit_costs[cheaper]
        )
        for cheaper, costlier in pairwise(PAPER_ORDER_BY_COST)
    ]
    _, paper_cost_with_offloading = PAPER["B"]
    _, paper_cost_without_offloading = PAPER["A"]
    paper_saving = 1 - paper_cost_with_offloading / paper_cost_without_offloading
    for error_cost in ERROR_COSTS:
        savings = [
            1 - offloaded.unit / baseline_cost
            for offloaded, baseline_cost in zip(runs[f"B, f = {error_cost:g}"], unit_costs["A"], strict=True)
        ]
        ours = fmean(savings)
        outcome.rows.append(
            mean_row(interpretation, f"saving of B against A, f = {error_cost:g}", savings, "fraction", paper_saving)
        )
        if error_cost == fleet.error_cost:
            outcome.add_verdict(
                f"{interpretation}: B saves at least the paper's {paper_saving:.0%}",
                ours >= paper_saving,
                f"{ours:.0%}",
            )


def _report_accuracies(
    outcome: ExperimentOutcome, settings: ExperimentSettings, model: str, fleet: OffloadingFleet, seeds: range
) -> None:
    def training(setting: Setting, static_costs: bool) -> partial[float]:
        # Without offloading, both interpretations give the same run.
        case_fleet = fleet if setting == "A" else replace(fleet, static_costs=static_costs)
        return partial(planned_accuracy, case_fleet, model, partial(case_fleet.make_plan, setting))

    cases = {
        (setting, interpretation): training(setting, static_costs)
        for interpretation, static_costs in INTERPRETATIONS.items()
        for setting in SETTINGS
    }
    runs = settings.run_per_seed(cases, seeds, model)
    for interpretation in INTERPRETATIONS:
        accuracies = {setting: runs[setting, interpretation] for setting in SETTINGS}
        for setting in SETTINGS:
            paper_accuracy, _ = PAPER[setting]
            paper = paper_accuracy if model == "CNN" else None
            outcome.rows.append(
                mean_row(f"{setting}, {interpretation}", f"accuracy, {model}", accuracies[setting], "accuracy", paper)
            )
        outcome.findings += [
            verdict_accuracy_above(
                f"{model}, {interpretation}: B is more accurate than A", accuracies["B"], accuracies["A"]
            ),
            # The margin, -2.0, is in percentage points of accuracy.
            verdict_accuracy_above(
                f"{model}, {interpretation}: C is at most 2 points below B", accuracies["C"], accuracies["B"], -2.0
            ),
            *(
                verdict_accuracy_above(
                    f"{model}, {interpretation}: {better} is more accurate than {worse}",
                    accuracies[better],
                    accuracies[worse],
                )
                for better, worse in pairwise(PAPER_ORDER_BY_ACCURACY)
            ),
        ]
