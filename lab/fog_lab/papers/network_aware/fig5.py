"""Network-aware learning, Fig. 5: costs, offloading and accuracy by the number of nodes."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from fog_lab.papers.base import ExperimentSettings, Outcome, held, points_above
from fog_lab.papers.network_aware.fleet import MovingFleet, mean
from fog_lab.papers.network_aware.runs import falls, opened, steadily, sweep, train


def run(settings: ExperimentSettings, fleet: MovingFleet | None = None, sizes: Sequence[int] = (10, 20, 30, 40, 50)) -> Outcome:
    """fleet, sizes: for tests."""
    fleet, seeds = fleet or MovingFleet(), settings.repeat(full=5, quick=1)
    outcome = opened(fleet, settings, seeds)
    outcome.setting |= {"nodes": list(sizes), "c_ij(t)": f"U(0, {fleet.link_cost:g}) and U(0, 1/n)"}
    outcome.assumptions.append("The paper draws c_ij from U(0, 1/n), so that links get cheaper the more nodes there are. Both are reported.")
    fleets = {str(size): replace(fleet, nodes=size) for size in sizes}
    for title, moving in (
        (f"c_ij up to {fleet.link_cost:g}", fleets),
        ("c_ij up to 1/n", {size: replace(each, link_cost=1 / each.nodes) for size, each in fleets.items()}),
    ):
        costs = sweep(outcome, settings, "nodes", {size: partial(each.planned, "B") for size, each in moving.items()}, title)
        most = mean(costs[str(sizes[-1])], "offloaded")
        outcome.findings += [
            steadily(f"{title}: the unit cost", costs, "unit"),
            falls(f"{title}: the transfer cost", costs, "transfer"),
            falls(f"{title}: the processing cost", costs, "process", rises=True),
            falls(f"{title}: the fraction that is sent", costs, "offloaded", rises=True),
            held(f"{title}: more than 80 % are sent with {sizes[-1]} nodes", most > 0.8, f"{most:.0%}"),
        ]
    few, many = str(sizes[0]), str(sizes[-1])
    trained = {size: (fleets[size], partial(fleets[size].planned, "B")) for size in (few, many)}
    rated = train(outcome, settings, "nodes", trained, seeds, "MLP" if settings.quick else "CNN")
    outcome.findings.append(points_above(f"accuracy rises from {few} to {many} nodes", rated[many], rated[few]))
    return outcome
