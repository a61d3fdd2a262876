"""Functions that the experiments on network-aware learning (Tu et al. 2020) share.

The functions measure and report the plans' costs over many seeds, and the resulting accuracies over a few. The unit
cost is the total cost per point.

The reports use the paper's symbols. c_i is the cost of processing a point on node i, c_ij that of sending it to node j,
and f that of discarding it. D is the data set, and D_i(t) the points that arrive at node i in interval t. There are n
nodes and T intervals.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, Final

from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    Plot,
    PlotLine,
    ResultTable,
    format_verdict,
    mean_row,
    summary_row,
    verdict_above,
)
from fog_lab.papers.network_aware.fleet import OffloadingFleet, PointCosts, mean_component
from fog_lab.papers.network_aware.learning import train_and_evaluate
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem

PlanFactory = partial[tuple[MovementProblem, MovementPlan]]
"""A call that returns a problem and its plan once it is given a seed."""
COST_COMPONENTS: Final = ("process", "transfer", "discard", "unit", "offloaded", "discarded")
"""The attributes of PointCosts that are reported: four costs, and two fractions of the points."""
TRAINING_NOTE: Final = (
    "Training is real: the tensor computations of the method `network_aware` run one after another in one process, "
    "with exactly the plan's numbers of points. No message is sent."
)
SYNTHETIC_COSTS_NOTE: Final = (
    "Costs are synthetic, as in the paper; "
    "plans are those of the product's optimiser (see `fogctl docs network-aware`)."
)


def cost_seeds(settings: ExperimentSettings) -> range:
    """Return the seeds for measuring costs. There can be many, because costs need no training."""
    return range(10 if settings.quick else 50)


def new_outcome(fleet: OffloadingFleet, settings: ExperimentSettings, seeds: Sequence[int]) -> ExperimentOutcome:
    """Return an outcome with the setting and assumptions that these reports share.

    `fleet` holds the parameters of the nodes, their data and their costs. `seeds` are those for training.
    """
    return ExperimentOutcome(
        setting={
            "data": fleet.data,
            "nodes": fleet.nodes,
            "intervals": fleet.intervals,
            "aggregation every": fleet.period,  # in intervals
            "c_i(t)": "U(0, 1)",
            "c_ij(t)": f"U(0, {fleet.link_cost:g})",
            "f": fleet.error_cost,
            "batch": fleet.batch,
            "optimiser": f"SGD {fleet.lr:g}",
            "seeds of costs": len(cost_seeds(settings)),
            "seeds of trainings": list(seeds),
        },
        assumptions=[
            "The paper gives neither f nor the batch size, and the costs in its table III do not follow from the cost "
            "parameters that it states. Our values are listed above. A discarded point costs f.",
            "|D_i(t)| ~ U(0, |D|/(nT)) without replacement, so that half of the training examples arrive.",
            "What is sent in the last interval is processed before the last aggregation.",
        ],
        simulated=[TRAINING_NOTE, SYNTHETIC_COSTS_NOTE],  # which parts are real and which are modelled
    )


def planned_costs(make_plan: PlanFactory, seed: int) -> PointCosts:
    _problem, plan = make_plan(seed)
    return PointCosts.from_plan(plan)


def planned_accuracy(fleet: OffloadingFleet, model: str, make_plan: PlanFactory, seed: int) -> float:
    return train_and_evaluate(fleet, model, seed, *make_plan(seed))


def costs_table(costs: Mapping[Any, list[PointCosts]], axis_name: str, title_suffix: str) -> ResultTable:
    """Return the mean over the seeds of each component of the costs, with a row for each case."""
    cells = [
        [case, *(f"{mean_component(seed_costs, component):.3f}" for component in COST_COMPONENTS)]
        for case, seed_costs in costs.items()
    ]
    return ResultTable(
        f"Costs per point, and fractions of the points{title_suffix}", (axis_name, *COST_COMPONENTS), cells
    )


def sweep_costs(
    outcome: ExperimentOutcome,
    settings: ExperimentSettings,
    axis_name: str,
    cases: Mapping[str, PlanFactory],
    title: str = "",
) -> dict[str, list[PointCosts]]:
    """Return each case's costs per point over many seeds, and add them to the outcome as rows and a table.

    If the cases' names are numbers, a plot is added too. `axis_name` names the quantity that varies between the cases.
    """
    title_suffix = f", {title}" if title else ""
    runs = settings.run_per_seed(
        {f"{axis_name} {case}": partial(planned_costs, make_plan) for case, make_plan in cases.items()},
        cost_seeds(settings),
        f"costs{title_suffix}",
    )
    costs = dict(zip(cases, runs.values(), strict=True))
    for case, seed_costs in costs.items():
        unit_costs = [cost.unit for cost in seed_costs]
        extra_json = {component: mean_component(seed_costs, component) for component in COST_COMPONENTS}
        outcome.rows.append(
            summary_row(
                f"{axis_name} {case}{title_suffix}", "unit cost", unit_costs, "per point", extra_json=extra_json
            )
        )
    outcome.tables.append(costs_table(costs, axis_name, title_suffix))
    cases_are_numbers = all(case.replace(".", "", 1).isdigit() for case in costs)
    if cases_are_numbers:
        lines = [
            PlotLine(
                component, [(float(case), mean_component(seed_costs, component)) for case, seed_costs in costs.items()]
            )
            for component in COST_COMPONENTS
        ]
        outcome.plots.append(
            Plot(
                name=f"costs{len(outcome.plots)}",
                title=f"costs per point{title_suffix}",
                x=axis_name,
                y="cost, fraction",
                lines=lines,
            )
        )
    return costs


def sweep_accuracy(
    outcome: ExperimentOutcome,
    settings: ExperimentSettings,
    axis_name: str,
    cases: Mapping[str, tuple[OffloadingFleet, PlanFactory]],
    seeds: Sequence[int],
) -> dict[str, list[float]]:
    """Return each case's accuracy for each seed, and add the rows to the outcome."""
    model = "MLP" if settings.quick else "CNN"
    runs = settings.run_per_seed(
        {
            f"{axis_name} {case}": partial(planned_accuracy, fleet, model, make_plan)
            for case, (fleet, make_plan) in cases.items()
        },
        seeds,
        model,
    )
    accuracies = dict(zip(cases, runs.values(), strict=True))
    outcome.rows += [
        mean_row(f"{axis_name} {case}", f"accuracy, {model}", values, "accuracy") for case, values in accuracies.items()
    ]
    return accuracies


def verdict_trend(subject: str, costs: Mapping[str, list[PointCosts]], component: str, rises: bool = False) -> str:
    """Return a verdict on whether `component` is lower in the last case than in the first, or higher if `rises`.

    The costs are paired by seed, and the claim must hold for the whole 95 % confidence interval of their difference.
    """
    names = list(costs)
    first, last = ([getattr(each, component) for each in costs[case]] for case in (names[0], names[-1]))
    claim = f"{subject} {'rises' if rises else 'falls'} from {names[0]} to {names[-1]}"
    return verdict_above(claim, last, first) if rises else verdict_above(claim, first, last)


def verdict_falls_steadily(subject: str, costs: Mapping[str, list[PointCosts]], component: str) -> str:
    """Verdict that the mean falls from each case to the next."""
    means = [mean_component(each, component) for each in costs.values()]
    return format_verdict(
        f"{subject} falls in each step",
        all(a > b for a, b in pairwise(means)),
        ", ".join(f"{each:.3f}" for each in means),
    )
