"""Network-aware learning, Fig. 7: costs, offloading and accuracy by the probability that a link exists."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from fog_lab.papers.base import ExperimentSettings, Outcome, held, points_above
from fog_lab.papers.network_aware.fleet import MovingFleet, mean, random_graph
from fog_lab.papers.network_aware.runs import falls, opened, sweep, train
from fog_learning.protocols.offload.movement.planning import cheapest_plan
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem


def run(settings: ExperimentSettings, fleet: MovingFleet | None = None, densities: Sequence[float] = (0, 0.1, 0.2, 0.3, 0.5, 0.7, 1)) -> Outcome:
    """fleet, densities: for tests; the latter with 0, 0.2, 0.5 and 1."""
    fleet, seeds = fleet or MovingFleet(), settings.repeat(full=5, quick=1)
    outcome = opened(fleet, settings, seeds)
    outcome.assumptions.append("Links are drawn once for a run. Robust above 0.1: at 0.2 at least half of what a full mesh saves is saved.")
    cases = {f"{density:g}": partial(_planned, fleet, density) for density in densities}
    costs = sweep(outcome, settings, "connectivity", cases)
    none, few, full = (mean(costs[density], "unit") for density in ("0", "0.2", "1"))
    saved = (none - few) / (none - full)
    outcome.findings += [
        held("the unit cost is robust above 0.1", saved >= 0.5, f"at 0.2 {saved:.1%} of the saving of a full mesh"),
        falls("the fraction that is sent", costs, "offloaded", rises=True),
        falls("the fraction that is discarded", costs, "discarded"),
    ]
    rated = train(outcome, settings, "connectivity", {each: (fleet, cases[each]) for each in ("0.5", "1")}, seeds, "MLP" if settings.quick else "CNN")
    outcome.findings.append(points_above("accuracy rises from 0.5 to 1", rated["1"], rated["0.5"]))
    return outcome


def _planned(fleet: MovingFleet, density: float, seed: int) -> tuple[MovementProblem, MovementPlan]:
    problem = fleet.problem(seed, random_graph(fleet.nodes, density, seed))
    return problem, cheapest_plan(problem)
