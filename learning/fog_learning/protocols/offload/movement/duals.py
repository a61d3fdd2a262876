"""Compute the dual prices of the min-cost flow that decides which node processes which training data.

The problem is that of network-aware learning (Tu et al. 2020), and `problem.py` defines it. The prices bound how much
cheaper than a given plan any other can be.

The flow network's vertices are one source for each interval and node, then one processing vertex for each, and last the
sink. An arc runs from its tail to its head.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.protocols.offload.movement.network import FlowNetwork
from fog_learning.protocols.offload.movement.problem import Floats, Integers, MovementProblem

MAX_PATH_ARCS: Final = 1000
"""The maximum number of arcs on a path in the residual network."""


def residual_distances(network: FlowNetwork, flows: Integers) -> Floats:
    """Return the cost of the cheapest residual path from the sink to each vertex.

    A residual path adds one point to arcs with spare capacity, or takes one back from arcs in the opposite direction.
    The distance is inf if there is no such path. If the flows are optimal, the distances are dual prices.
    """
    distance = np.full(len(network.supplies), np.inf)
    distance[-1] = 0
    return relax_distances(distance, network, flows, network.costs)


def relax_distances(distance: Floats, network: FlowNetwork, flows: Integers, costs: Floats) -> Floats:
    """Shorten the distances in place until no residual arc improves one (Bellman-Ford), and return them."""
    has_capacity, has_flow = flows < network.capacities, flows > 0
    tails = np.concatenate([network.tails[has_capacity], network.heads[has_flow]])
    heads = np.concatenate([network.heads[has_capacity], network.tails[has_flow]])
    costs = np.concatenate([costs[has_capacity], -costs[has_flow]])
    order = np.argsort(heads, kind="stable")
    tails, heads, costs = tails[order], heads[order], costs[order]
    # The arcs are sorted by head, so that `reduceat` can take the minimum over all arcs into each vertex.
    starts = np.flatnonzero(np.diff(heads, prepend=-1))
    reached = heads[starts]
    if not len(starts):
        return distance
    for _ in range(MAX_PATH_ARCS):
        shorter = np.minimum.reduceat(distance[tails] + costs, starts)
        is_improved = shorter < distance[reached]
        if not is_improved.any():
            break
        distance[reached[is_improved]] = shorter[is_improved]
    return distance


def lagrangian_relaxation(
    problem: MovementProblem, network: FlowNetwork, flows: Integers, max_loads: Integers
) -> tuple[Integers, float]:
    """Return the best loads at the network's dual prices, and a lower bound on the cost of any plan.

    This is for the `sqrt` error cost. Each point in a load is paid for at the dual prices, and any prices give a valid
    bound. The loads and their limits `max_loads` have shape [T+1, n] and exclude the points carried over.
    """
    carried = problem.carried_over()
    prices = -residual_distances(network, flows)
    node_prices = prices[problem.arrivals.size : -1].reshape(max_loads.shape)
    is_usable = (max_loads > 0) & np.isfinite(node_prices)
    # `excess` is the cost of processing a point, less its dual price. The load minimises excess * load + f (load +
    # carried + 1)^(-1/2), and `ideal` is where the derivative of that is 0.
    excess = np.where(is_usable, problem.compute_cost - node_prices, np.inf)
    with np.errstate(divide="ignore", invalid="ignore"):
        ideal = np.where(excess > 0, (problem.error_cost / (2 * excess)) ** (2 / 3) - 1 - carried, max_loads)
    floor_load = np.floor(np.clip(ideal, 0, max_loads))
    # The cost is convex, so the best whole load is one of the two around the real-valued optimum.
    loads = np.stack([floor_load, np.minimum(floor_load + 1, max_loads)])
    node_costs = np.where(is_usable, excess, 0) * loads + problem.error_cost / np.sqrt(loads + carried + 1)
    best_loads = np.where(node_costs[0] <= node_costs[1], loads[0], loads[1]).astype(np.int64)
    tails, heads = network.tails[: network.first_process_arc], network.heads[: network.first_process_arc]
    costs = np.zeros(len(tails))
    # Take the problem's transfer costs, because the network's are rounded. `moves` indexes them by (interval, link).
    costs[network.first_move_arc : network.first_discard_arc] = problem.transfer_cost[network.moves]
    # Each arc that keeps, moves or discards points is filled if its reduced cost is negative, and is otherwise empty.
    route_costs = network.capacities[: len(tails)] * np.minimum(0, costs - prices[tails] + prices[heads])
    sources = network.supplies > 0
    # `problem.carried` holds the points carried over by node, and `carried` the same as an array [T+1, n].
    has_carried = problem.carried > 0
    carried_cost = (problem.compute_cost[0, has_carried] * problem.carried[has_carried]).sum()
    supply_cost = (network.supplies[sources] * prices[sources]).sum()
    fixed_cost = carried_cost + supply_cost
    return best_loads, float(node_costs.min(axis=0).sum() + route_costs.sum() + fixed_cost)
