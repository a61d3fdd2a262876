"""Reproduces Fig. 6 of network-aware learning (Tu et al. 2020): costs and accuracy by the aggregation period.

The period is the number of intervals between two aggregations of the nodes' models. Setting "B" is the paper's optimal
plan, with known costs and no capacity limits.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, verdict_accuracy_above
from fog_lab.papers.network_aware.fleet import OffloadingFleet
from fog_lab.papers.network_aware.runs import (
    new_outcome,
    sweep_accuracy,
    sweep_costs,
    verdict_falls_steadily,
    verdict_trend,
)

PAPER_BEST_PERIOD = 20
"""The period near which the paper's accuracy peaks."""


def run(
    settings: ExperimentSettings,
    fleet: OffloadingFleet = OffloadingFleet(),
    periods: Sequence[int] = (2, 5, 10, PAPER_BEST_PERIOD, 50),
) -> ExperimentOutcome:
    fleet = replace(fleet, process_within_period=True)
    seeds = settings.seed_range(full=5, quick=1)
    outcome = new_outcome(fleet, settings, seeds)
    outcome.setting["aggregation every"] = list(periods)
    outcome.assumptions.append(
        "The costs as the paper defines them do not depend on the period. This experiment alone therefore adds a rule: "
        "each point is processed before the aggregation that ends its period, so no point is sent in a period's last "
        "interval. Without this rule the cost is the same for all periods."
    )
    fleets = {str(period): replace(fleet, period=period) for period in periods}
    # Each sweep runs all its cases, adds their results to `outcome`, and returns them by case.
    costs = sweep_costs(
        outcome,
        settings,
        "period",
        {period: partial(period_fleet.make_plan, "B") for period, period_fleet in fleets.items()},
    )
    outcome.findings += [
        verdict_falls_steadily("the unit cost", costs, "unit"),
        verdict_trend("the processing cost", costs, "process"),
        verdict_trend("the discard cost", costs, "discard"),
    ]
    cases = {period: (period_fleet, partial(period_fleet.make_plan, "B")) for period, period_fleet in fleets.items()}
    if settings.quick:
        cases = {period: cases[period] for period in (str(periods[0]), str(PAPER_BEST_PERIOD), str(periods[-1]))}
    accuracies = sweep_accuracy(outcome, settings, "period", cases, seeds)
    outcome.findings += [
        verdict_accuracy_above(
            f"accuracy: {PAPER_BEST_PERIOD} is better than {other}",
            accuracies[str(PAPER_BEST_PERIOD)],
            accuracies[other],
        )
        for other in accuracies
        if other != str(PAPER_BEST_PERIOD)
    ]
    return outcome
