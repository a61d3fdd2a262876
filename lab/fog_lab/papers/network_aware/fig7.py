"""Reproduces Fig. 7 of network-aware learning (Tu et al. 2020): costs and accuracy by connectivity.

Connectivity, or density, is the probability that a link between two nodes exists.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, format_verdict, verdict_accuracy_above
from fog_lab.papers.network_aware.fleet import OffloadingFleet, mean_component, random_graph
from fog_lab.papers.network_aware.runs import new_outcome, sweep_accuracy, sweep_costs, verdict_trend
from fog_learning.protocols.offload.movement.planning import cheapest_plan
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem


def run(
    settings: ExperimentSettings,
    fleet: OffloadingFleet = OffloadingFleet(),
    densities: Sequence[float] = (0, 0.1, 0.2, 0.3, 0.5, 0.7, 1),
) -> ExperimentOutcome:
    """Run the experiment.

    Tests override `fleet`, which describes the simulated nodes, and `densities`, which must include 0, 0.2, 0.5 and 1.
    """
    seeds = settings.seed_range(full=5, quick=1)  # the number of seeds in a full and in a quick run
    outcome = new_outcome(fleet, settings, seeds)
    outcome.assumptions.append(
        "The random links stay fixed during a run. The unit cost counts as robust above a connectivity of 0.1 if "
        "a connectivity of 0.2 gives at least half of the saving of a full mesh, both compared with no links."
    )
    cases = {f"{density:g}": partial(_plan_on_random_graph, fleet, density) for density in densities}
    costs = sweep_costs(outcome, settings, "connectivity", cases)
    no_links_cost, sparse_cost, full_mesh_cost = (
        mean_component(costs[density], "unit") for density in ("0", "0.2", "1")
    )
    share_of_saving = (no_links_cost - sparse_cost) / (no_links_cost - full_mesh_cost)
    outcome.findings += [
        format_verdict(
            "the unit cost is robust above 0.1",
            share_of_saving >= 0.5,
            f"at 0.2 {share_of_saving:.1%} of the saving of a full mesh",
        ),
        verdict_trend("the fraction that is sent", costs, "offloaded", rises=True),
        verdict_trend("the fraction that is discarded", costs, "discarded"),  # expected to fall
    ]
    accuracies = sweep_accuracy(
        outcome,
        settings,
        "connectivity",
        {density: (fleet, cases[density]) for density in ("0.5", "1")},
        seeds,
    )
    outcome.findings.append(verdict_accuracy_above("accuracy rises from 0.5 to 1", accuracies["1"], accuracies["0.5"]))
    return outcome


def _plan_on_random_graph(fleet: OffloadingFleet, density: float, seed: int) -> tuple[MovementProblem, MovementPlan]:
    problem = fleet.draw_problem(seed, random_graph(fleet.nodes, density, seed))
    return problem, cheapest_plan(problem)
