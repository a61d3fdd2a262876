"""Checks Theorems 2 to 6 of network-aware learning (Tu et al. 2020) against simulation and search.

Theorem 2 gives the arrival rate at which a node's queue has a given mean wait. Theorems 3 and 4 give the cheapest
choices without capacity limits. Theorem 5 gives the mean saving from sending points, and Theorem 6 the expected number
of overloaded nodes. Each simulation makes independent draws, and returns their mean and standard error.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, TableRow, format_verdict
from fog_lab.papers.network_aware.fleet import OffloadingFleet
from fog_learning.protocols.offload.movement.network import build_network
from fog_learning.protocols.offload.movement.problem import movement_problem
from fog_learning.protocols.offload.movement.solvers import flow_solver
from fog_learning.protocols.offload.movement.theory import (
    capacity_for_wait,
    cheapest_uncapacitated_plan,
    expected_overloads,
    fractions_with_server,
    offloading_value,
)


def simulate_mean_wait(
    rate: float, arrivals: float, seed: int, runs: int = 400, points: int = 4000
) -> tuple[float, float]:
    """Simulate the mean wait in a D/M/1 queue.

    Per interval, `arrivals` points arrive evenly spaced and `rate` are processed on average. The first half of each run
    is a warm-up.
    """
    rng = np.random.default_rng(seed)
    sums = np.cumsum(rng.exponential(1 / rate, (runs, points)) - 1 / arrivals, axis=1)
    # Lindley's recursion in closed form: a wait is the running sum minus its lowest value so far.
    waits = sums - np.minimum(0, np.minimum.accumulate(sums, axis=1))
    return mean_and_standard_error(waits[:, points // 2 :].mean(axis=1))


def cheapest_loads(links: NDArray[Any], costs: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
    """Give every node one point, and route each to where it is cheapest to process.

    `links` has shape [L, 2], and sending is free. `costs` has shape [draws, nodes]. Return the points that each node
    processes, with shape [draws, nodes], and the cost per point of each draw.
    """
    # All draws are solved as one problem, in which each draw takes two consecutive intervals.
    arrivals = np.zeros((2 * len(costs), costs.shape[1]))
    arrivals[::2] = 1  # what is sent in an even interval is processed in the next one, at the same cost
    plan = cheapest_uncapacitated_plan(
        movement_problem(arrivals, links, compute_cost=np.repeat(costs, 2, axis=0), error_cost=np.inf)
    )
    loads = plan.processed[:-1:2] + plan.processed[1::2]
    return loads, (loads * costs).mean(axis=1)


def simulate_saving(
    links: NDArray[Any], nodes: int, largest_cost: float, seed: int, draws: int = 400
) -> tuple[float, float]:
    """Simulate the saving per point if it may be sent to any neighbour.

    The nodes' processing costs are uniform from 0 to `largest_cost`.
    """
    costs = np.random.default_rng(seed).uniform(0, largest_cost, (draws, nodes))
    _, cost_with_offloading = cheapest_loads(links, costs)
    return mean_and_standard_error(costs.mean(axis=1) - cost_with_offloading)


def simulate_overloads(
    links: NDArray[Any], nodes: int, arrivals: float, capacities: NDArray[Any], seed: int, draws: int = 2000
) -> tuple[float, float]:
    """Simulate how many nodes get at least as many points as their capacity.

    Each node's capacity is drawn uniformly from `capacities`.
    """
    rng = np.random.default_rng(seed)
    loads, _ = cheapest_loads(links, rng.random((draws, nodes)))
    return mean_and_standard_error((rng.choice(capacities, loads.shape) <= arrivals * loads).sum(axis=1))


def mean_and_standard_error(draws: NDArray[Any]) -> tuple[float, float]:
    return float(draws.mean()), float(draws.std(ddof=1) / np.sqrt(len(draws)))


def random_links(nodes: int, density: float, seed: int) -> NDArray[Any]:
    """Return the (sender, receiver) pairs of a random undirected graph whose nodes differ in their degree."""
    rng = np.random.default_rng(seed)
    upper_triangle = np.triu(rng.random((nodes, nodes)) < rng.uniform(0, 2 * density, nodes), 1)
    return np.argwhere(upper_triangle | upper_triangle.T)


def run(settings: ExperimentSettings) -> ExperimentOutcome:
    seed = 1
    outcome = ExperimentOutcome(simulated=["Formulas and simulations; nothing is trained."])

    def report_comparison(
        claim: str, formula: float, simulated: tuple[float, float], unit: str, exact: bool = True
    ) -> None:
        simulated_mean, standard_error = simulated
        note = f"paper: the formula; ± {standard_error:.2g} standard error"
        outcome.rows.append(TableRow(claim, "formula, simulation", simulated_mean, unit, paper=formula, note=note))
        evidence = f"{formula:.4f} by formula, {simulated_mean:.4f} ± {standard_error:.4f} simulated"
        if exact:
            outcome.add_verdict(claim, abs(simulated_mean - formula) < 4 * standard_error, evidence)
        else:
            outcome.findings.append(f"{claim}, an approximation: {evidence}.")

    for rate, wait in ((10.0, 1.0), (40.0, 0.1)):
        capacity = float(capacity_for_wait(rate, wait))
        claim = f"Theorem 2: mean wait if {rate:g} points per interval can be processed and {capacity:.2f} come"
        report_comparison(claim, wait, simulate_mean_wait(rate, capacity, seed), "intervals")
    outcome.findings.append(_verdict_theorem_3(range(20 if settings.quick else 200)))
    outcome.findings.append(_verdict_theorem_4())
    nodes = 60
    for density in (0.05, 0.3):
        links = random_links(nodes, density, seed)
        degrees = np.bincount(links[:, 0], minlength=nodes)
        graph = f"{nodes} nodes with {degrees.mean():.1f} neighbours"
        capacities = np.random.default_rng(2).uniform(0, 40, 1000)
        report_comparison(
            f"Theorem 5: saving per point, {graph}",
            offloading_value(degrees, 1),
            simulate_saving(links, nodes, largest_cost=1, seed=3),
            "cost",
        )
        overloaded = simulate_overloads(links, nodes, arrivals=10, capacities=capacities, seed=4)
        report_comparison(
            f"Theorem 6: overloaded nodes, {graph}",
            expected_overloads(nodes, links, 10, capacities),
            overloaded,
            "nodes",
            exact=False,
        )
    return outcome


def _verdict_theorem_3(seeds: range) -> str:
    """Compare Theorem 3, that each point takes its own cheapest option, with the min-cost flow solver."""
    max_deviation = 0.0
    for seed in seeds:
        # A random problem in the paper's setup, but smaller. `rows` is the size of the data set that points come from.
        problem = OffloadingFleet(rows=6000, nodes=6, intervals=20).draw_problem(seed)
        capacity_bounds = np.stack([np.zeros_like(problem.compute_capacity), problem.compute_capacity], axis=-1)
        network = build_network(problem, capacity_bounds)
        solver_cost = network.plan_from_flows(problem, flow_solver()(network)).cost
        max_deviation = max(max_deviation, abs(cheapest_uncapacitated_plan(problem).cost / solver_cost - 1))
    return format_verdict(
        f"Theorem 3: each point's cheapest option gives the same cost as the solver's plan, {len(seeds)} problems",
        max_deviation < 1e-9,
        f"at most {max_deviation:.1e} apart",
    )


def _verdict_theorem_4() -> str:
    """Compare Theorem 4 with a grid search over the fractions of their points that devices send and discard.

    The devices share one server. A device or server that processes G points adds a cost for lost accuracy, which is
    proportional to 1 / sqrt(G).
    """
    devices = 5
    arrivals = 60.0
    device_cost = 0.8
    server_cost = 0.2
    transfer_cost = 0.1
    error_cost = 300.0

    def cost(sent: NDArray[Any], discarded: NDArray[Any]) -> NDArray[Any]:
        kept = 1 - sent - discarded
        cost_on_devices = devices * (kept * arrivals * device_cost + error_cost / np.sqrt(kept * arrivals))
        return np.asarray(
            cost_on_devices
            + devices * sent * arrivals * (server_cost + transfer_cost)
            + error_cost / np.sqrt(sent * devices * arrivals)
        )

    fractions = fractions_with_server(devices, arrivals, device_cost, server_cost, transfer_cost, error_cost)
    formula_cost = cost(*(np.array(fraction) for fraction in fractions))
    sent, discarded = np.meshgrid(np.linspace(0.001, 0.999, 999), np.linspace(0, 0.998, 999))
    feasible = sent + discarded < 0.9995
    grid_minimum = cost(sent[feasible], discarded[feasible]).min()
    return format_verdict(
        "Theorem 4: no sent and discarded fractions cost less than the formula's",
        bool(formula_cost <= grid_minimum),
        f"{float(formula_cost):.4f}, on a grid {float(grid_minimum):.4f}",
    )
