"""Network-aware learning, Fig. 6: costs and accuracy by the number of intervals between aggregations."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from fog_lab.papers.base import ExperimentSettings, Outcome, points_above
from fog_lab.papers.network_aware.fleet import MovingFleet
from fog_lab.papers.network_aware.runs import falls, opened, steadily, sweep, train

BEST = 20
"""The paper's best period."""


def run(settings: ExperimentSettings, fleet: MovingFleet | None = None, periods: Sequence[int] = (2, 5, 10, BEST, 50)) -> Outcome:
    """fleet, periods: for tests."""
    fleet, seeds = replace(fleet or MovingFleet(), closed=True), settings.repeat(full=5, quick=1)
    outcome = opened(fleet, settings, seeds)
    outcome.setting["aggregation every"] = list(periods)
    outcome.assumptions.append(
        "As stated, the paper's costs do not depend on the period. Here each point is processed before the aggregation of its period, so that none is sent in its "
        "last interval. Without this rule, which the other experiments lack, the cost is the same for all periods."
    )
    fleets = {str(period): replace(fleet, period=period) for period in periods}
    costs = sweep(outcome, settings, "period", {period: partial(each.planned, "B") for period, each in fleets.items()})
    outcome.findings += [
        steadily("the unit cost", costs, "unit"),
        falls("the processing cost", costs, "process"),
        falls("the discard cost", costs, "discard"),
    ]
    cases = {period: (each, partial(each.planned, "B")) for period, each in fleets.items()}
    if settings.quick:
        cases = {period: cases[period] for period in (str(periods[0]), str(BEST), str(periods[-1]))}
    rated = train(outcome, settings, "period", cases, seeds, "MLP" if settings.quick else "CNN")
    outcome.findings += [
        points_above(f"accuracy: {BEST} is better than {other}", rated[str(BEST)], rated[other]) for other in rated if other != str(BEST)
    ]
    return outcome
