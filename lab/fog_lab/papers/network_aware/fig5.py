"""Reproduces Fig. 5 of network-aware learning (Tu et al. 2020): costs and accuracy by the number of nodes.

Setting "B" is the paper's optimal plan, with known costs and no capacity limits. In the paper's notation, c_ij(t) is
the cost of sending a point from node i to node j, n is the number of nodes, and U(a, b) is a uniform distribution.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, format_verdict, verdict_accuracy_above
from fog_lab.papers.network_aware.fleet import OffloadingFleet, mean_component
from fog_lab.papers.network_aware.runs import (
    new_outcome,
    sweep_accuracy,
    sweep_costs,
    verdict_falls_steadily,
    verdict_trend,
)


def run(
    settings: ExperimentSettings,
    fleet: OffloadingFleet = OffloadingFleet(),
    sizes: Sequence[int] = (10, 20, 30, 40, 50),
) -> ExperimentOutcome:
    """Run the experiment.

    `fleet` has the parameters of the network and its data, and `sizes` the node counts to compare.
    """
    seeds = settings.seed_range(full=5, quick=1)
    outcome = new_outcome(fleet, settings, seeds)
    outcome.setting |= {"nodes": list(sizes), "c_ij(t)": f"U(0, {fleet.link_cost:g}) and U(0, 1/n)"}
    outcome.assumptions.append(
        "The paper draws c_ij from U(0, 1/n), so that links get cheaper the more nodes there are. Both are reported."
    )
    fleets = {str(size): replace(fleet, nodes=size) for size in sizes}
    for title, sized_fleets in (
        (f"c_ij up to {fleet.link_cost:g}", fleets),
        (
            "c_ij up to 1/n",
            {size: replace(sized_fleet, link_cost=1 / sized_fleet.nodes) for size, sized_fleet in fleets.items()},
        ),
    ):
        # For each node count, plan over many seeds, and add the costs per point to `outcome`.
        costs = sweep_costs(
            outcome,
            settings,
            "nodes",
            {size: partial(sized_fleet.make_plan, "B") for size, sized_fleet in sized_fleets.items()},
            title,
        )
        offloaded_share = mean_component(costs[str(sizes[-1])], "offloaded")
        outcome.findings += [
            verdict_falls_steadily(f"{title}: the unit cost", costs, "unit"),
            verdict_trend(f"{title}: the transfer cost", costs, "transfer"),
            verdict_trend(f"{title}: the processing cost", costs, "process", rises=True),
            verdict_trend(f"{title}: the fraction that is sent", costs, "offloaded", rises=True),
            format_verdict(
                f"{title}: more than 80 % are sent with {sizes[-1]} nodes",
                offloaded_share > 0.8,
                f"{offloaded_share:.0%}",
            ),
        ]
    smallest = str(sizes[0])
    largest = str(sizes[-1])
    training_cases = {size: (fleets[size], partial(fleets[size].make_plan, "B")) for size in (smallest, largest)}
    accuracies = sweep_accuracy(outcome, settings, "nodes", training_cases, seeds)
    outcome.findings.append(
        verdict_accuracy_above(
            f"accuracy rises from {smallest} to {largest} nodes", accuracies[largest], accuracies[smallest]
        )
    )
    return outcome
