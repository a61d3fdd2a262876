"""Network-aware learning, Theorems 2 to 6 beside simulation and search. Simulations are independent draws: (mean, standard error)."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fog_lab.papers.base import ExperimentSettings, Outcome, TableRow, held
from fog_lab.papers.network_aware.fleet import MovingFleet
from fog_learning.protocols.offload.movement.network import build_network
from fog_learning.protocols.offload.movement.problem import movement_problem
from fog_learning.protocols.offload.movement.solvers import flow_solver
from fog_learning.protocols.offload.movement.theory import capacity_for_wait, cheapest_ways, expected_overloads, offloading_value, shares_with_server


def waiting(rate: float, arrivals: float, seed: int, runs: int = 400, points: int = 4000) -> tuple[float, float]:
    """Mean wait in a D/M/1 queue: `arrivals` points per interval come evenly, `rate` are processed on average. The first half of a run fills it."""
    dice = np.random.default_rng(seed)
    sums = np.cumsum(dice.exponential(1 / rate, (runs, points)) - 1 / arrivals, axis=1)
    waits = sums - np.minimum(0, np.minimum.accumulate(sums, axis=1))
    return estimate(waits[:, points // 2 :].mean(axis=1))


def cheapest_loads(links: NDArray[Any], costs: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
    """([draws, nodes] points that each node processes, [draws] cost per point) if every node has one point, which goes its cheapest way.

    links: [L, 2], free of cost; costs: [draws, nodes].
    """
    arrivals = np.zeros((2 * len(costs), costs.shape[1]))
    arrivals[::2] = 1  # what is sent in an even interval is processed in the next one, at the same cost
    plan = cheapest_ways(movement_problem(arrivals, links, compute_cost=np.repeat(costs, 2, axis=0), error_cost=np.inf))
    loads = plan.processed[:-1:2] + plan.processed[1::2]
    return loads, (loads * costs).mean(axis=1)


def saving(links: NDArray[Any], nodes: int, largest_cost: float, seed: int, draws: int = 400) -> tuple[float, float]:
    """What a point costs less if it may be sent to any neighbour; the nodes' costs are uniform from 0 to `largest_cost`."""
    costs = np.random.default_rng(seed).uniform(0, largest_cost, (draws, nodes))
    return estimate(costs.mean(axis=1) - cheapest_loads(links, costs)[1])


def overloads(links: NDArray[Any], nodes: int, arrivals: float, capacities: NDArray[Any], seed: int, draws: int = 2000) -> tuple[float, float]:
    """Number of nodes that get as many points as their capacity or more. capacities: equally likely values."""
    dice = np.random.default_rng(seed)
    loads, _ = cheapest_loads(links, dice.random((draws, nodes)))
    return estimate((dice.choice(capacities, loads.shape) <= arrivals * loads).sum(axis=1))


def estimate(draws: NDArray[Any]) -> tuple[float, float]:
    return float(draws.mean()), float(draws.std(ddof=1) / np.sqrt(len(draws)))


def random_links(nodes: int, density: float, seed: int) -> NDArray[Any]:
    """Both directions of each link; the nodes differ in their number of neighbours."""
    dice = np.random.default_rng(seed)
    above = np.triu(dice.random((nodes, nodes)) < dice.uniform(0, 2 * density, nodes), 1)
    return np.argwhere(above | above.T)


def run(settings: ExperimentSettings) -> Outcome:
    seed, outcome = 1, Outcome(simulated=["Formulas and simulations; nothing is trained."])

    def beside(what: str, formula: float, simulated: tuple[float, float], unit: str, exact: bool = True) -> None:
        found, error = simulated
        note = f"paper: the formula; ± {error:.2g} standard error"
        outcome.rows.append(TableRow(row=what, column="formula, simulation", paper=formula, ours=found, unit=unit, note=note))
        how = f"{formula:.4f} by formula, {found:.4f} ± {error:.4f} simulated"
        outcome.findings.append(held(what, abs(found - formula) < 4 * error, how) if exact else f"{what}, an approximation: {how}.")

    for rate, wait in ((10.0, 1.0), (40.0, 0.1)):
        capacity = float(capacity_for_wait(rate, wait))
        what = f"Theorem 2: mean wait if {rate:g} points per interval can be processed and {capacity:.2f} come"
        beside(what, wait, waiting(rate, capacity, seed), "intervals")
    outcome.findings.append(_cheapest_ways_are_optimal(range(20 if settings.quick else 200)))
    outcome.findings.append(_shares_are_optimal())
    nodes = 60
    for density in (0.05, 0.3):
        links = random_links(nodes, density, seed)
        degrees = np.bincount(links[:, 0], minlength=nodes)
        graph = f"{nodes} nodes with {degrees.mean():.1f} neighbours"
        capacities = np.random.default_rng(2).uniform(0, 40, 1000)
        beside(f"Theorem 5: saving per point, {graph}", offloading_value(degrees, 1), saving(links, nodes, 1, 3), "cost")
        overloaded = overloads(links, nodes, 10, capacities, 4)
        beside(f"Theorem 6: overloaded nodes, {graph}", expected_overloads(nodes, links, 10, capacities), overloaded, "nodes", exact=False)
    return outcome


def _cheapest_ways_are_optimal(seeds: range) -> str:
    """Theorem 3 beside the flow solver, on fleets without capacities."""
    worst = 0.0
    for seed in seeds:
        problem = MovingFleet(rows=6000, nodes=6, intervals=20).problem(seed)
        room = np.stack([np.zeros_like(problem.compute_capacity), problem.compute_capacity], axis=-1)
        network = build_network(problem, room)
        solved = network.plan(problem, flow_solver()(network)).cost
        worst = max(worst, abs(cheapest_ways(problem).cost / solved - 1))
    return held(f"Theorem 3: the cheapest ways cost what the solver's plan does, {len(seeds)} problems", worst < 1e-9, f"at most {worst:.1e} apart")


def _shares_are_optimal() -> str:
    """Theorem 4 beside a fine grid of shares."""
    devices, arrivals, device, server, transfer, error = 5, 60.0, 0.8, 0.2, 0.1, 300.0

    def cost(sent: NDArray[Any], discarded: NDArray[Any]) -> NDArray[Any]:
        kept = 1 - sent - discarded
        local = devices * (kept * arrivals * device + error / np.sqrt(kept * arrivals))
        return np.asarray(local + devices * sent * arrivals * (server + transfer) + error / np.sqrt(sent * devices * arrivals))

    best = cost(*(np.array(share) for share in shares_with_server(devices, arrivals, device, server, transfer, error)))
    sent, discarded = np.meshgrid(np.linspace(0.001, 0.999, 999), np.linspace(0, 0.998, 999))
    there = sent + discarded < 0.9995
    least = cost(sent[there], discarded[there]).min()
    return held("Theorem 4: no shares cost less than the formula's", bool(best <= least), f"{float(best):.4f}, on a grid {float(least):.4f}")
