"""What the experiments of the network-aware paper have in common: costs over many seeds, accuracies over few, and how they are reported."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, ResultTable, TableRow, above, held, mean_row, mean_std
from fog_lab.papers.network_aware.fleet import MovingFleet, PointCosts, mean
from fog_lab.papers.network_aware.learning import accuracy
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem

Plans = partial[tuple[MovementProblem, MovementPlan]]
"""Lacks only the seed."""
PARTS: Final = ("process", "transfer", "discard", "unit", "offloaded", "discarded")
"""Of PointCosts."""
TRAINED: Final = (
    "Training is real: the ops of `network_aware`, one after another in one process, with the rows and the whole numbers of the plan. "
    "No message is sent."
)
SYNTHETIC: Final = "Costs are synthetic, as in the paper; plans are those of the product's optimiser (see `fogctl docs network-aware`)."


def cost_seeds(settings: ExperimentSettings) -> range:
    """Costs need no training."""
    return range(10 if settings.quick else 50)


def opened(fleet: MovingFleet, settings: ExperimentSettings, seeds: Sequence[int]) -> Outcome:
    """An outcome with what all reports say. seeds: of the trainings."""
    return Outcome(
        setting={
            "data": fleet.data,
            "nodes": fleet.nodes,
            "intervals": fleet.intervals,
            "aggregation every": fleet.period,
            "c_i(t)": "U(0, 1)",
            "c_ij(t)": f"U(0, {fleet.link_cost:g})",
            "f": fleet.error_cost,
            "batch": fleet.batch,
            "optimiser": f"SGD {fleet.lr:g}",
            "seeds of costs": len(cost_seeds(settings)),
            "seeds of trainings": list(seeds),
        },
        assumptions=[
            "The paper gives neither f nor the batch; its costs of table III do not follow from the stated ones. Ours are above. "
            "A discarded point costs f.",
            "|D_i(t)| ~ U(0, |D|/(nT)) without replacement, so that half of the training examples arrive.",
            "What is sent in the last interval is processed before the last aggregation.",
        ],
        simulated=[TRAINED, SYNTHETIC],
    )


def planned_costs(plans: Plans, seed: int) -> PointCosts:
    return PointCosts.of(plans(seed)[1])


def planned_accuracy(fleet: MovingFleet, model: str, plans: Plans, seed: int) -> float:
    return accuracy(fleet, model, seed, *plans(seed))


def sweep(outcome: Outcome, settings: ExperimentSettings, x: str, cases: Mapping[str, Plans], title: str = "") -> dict[str, list[PointCosts]]:
    """Costs per point of each case, over many seeds; adds rows, a table, and a plot if the cases are numbers. x: name of the cases."""
    after = f", {title}" if title else ""
    runs = settings.by_seed({f"{x} {case}": partial(planned_costs, plans) for case, plans in cases.items()}, cost_seeds(settings), f"costs{after}")
    costs = dict(zip(cases, runs.values(), strict=True))
    for case, each in costs.items():
        ours, std = mean_std([cost.unit for cost in each])
        more = {part: mean(each, part) for part in PARTS}
        outcome.rows.append(TableRow(row=f"{x} {case}{after}", column="unit cost", ours=ours, std=std, unit="per point", more=more))
    cells = [[case, *(f"{mean(each, part):.3f}" for part in PARTS)] for case, each in costs.items()]
    outcome.tables.append(ResultTable(f"Costs per point, and fractions of the points{after}", (x, *PARTS), cells))
    if all(case.replace(".", "", 1).isdigit() for case in costs):
        lines = [Line(part, [(float(case), mean(each, part)) for case, each in costs.items()]) for part in PARTS]
        outcome.plots.append(Plot(name=f"costs{len(outcome.plots)}", title=f"costs per point{after}", x=x, y="cost, fraction", lines=lines))
    return costs


def train(
    outcome: Outcome, settings: ExperimentSettings, x: str, cases: Mapping[str, tuple[MovingFleet, Plans]], seeds: Sequence[int], model: str
) -> dict[str, list[float]]:
    """Accuracy of each case, one per seed; adds rows."""
    runs = settings.by_seed({f"{x} {case}": partial(planned_accuracy, fleet, model, plans) for case, (fleet, plans) in cases.items()}, seeds, model)
    found = dict(zip(cases, runs.values(), strict=True))
    outcome.rows += [mean_row(f"{x} {case}", f"accuracy, {model}", values, "accuracy") for case, values in found.items()]
    return found


def falls(what: str, costs: Mapping[str, list[PointCosts]], part: str, rises: bool = False) -> str:
    """Verdict that the part is lower in the last case than in the first; rises: higher."""
    names = list(costs)
    first, last = ([getattr(each, part) for each in costs[case]] for case in (names[0], names[-1]))
    claim = f"{what} {'rises' if rises else 'falls'} from {names[0]} to {names[-1]}"
    return above(claim, last, first) if rises else above(claim, first, last)


def steadily(what: str, costs: Mapping[str, list[PointCosts]], part: str) -> str:
    """Verdict that the mean falls from each case to the next."""
    means = [mean(each, part) for each in costs.values()]
    return held(f"{what} falls in each step", all(a > b for a, b in pairwise(means)), ", ".join(f"{each:.3f}" for each in means))
