"""Compute the dual prices of the min-cost flow that decides which node processes which training data.

The problem is that of network-aware learning (Tu et al. 2020), and `problem.py` defines it. The prices say what more
capacity would be worth, and bound how much cheaper than a given plan (a choice of where each example goes) any other
can be.

There are n nodes, L links and T time intervals. A point (one example) is processed where it arrives, sent over a link
and processed one interval later, or discarded. So processing needs one extra interval, T+1 in all. A node's load G is
the number of points that it processes in an interval. Points "carried over" were sent before interval
0. The "error cost" prices lost accuracy, and in its `sqrt` form is f (G+1)^(-1/2) for each node and interval.

The flow network's vertices are one source for each interval and node, then one processing vertex for each, and last the
sink. An arc runs from its tail to its head.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np

from fog_learning.protocols.offload.movement.network import FlowNetwork, breakpoints_around, build_network, point_cost
from fog_learning.protocols.offload.movement.problem import Floats, Integers, MovementPlan, MovementProblem

MAX_PATH_ARCS: Final = 1000
"""The maximum number of arcs on a path in the residual network."""


@dataclass(frozen=True, eq=False)
class CapacityPrices:
    """The shadow prices: how much the minimum cost falls if one capacity grows by one point."""

    compute: Floats
    """The price of each node's capacity, shape [T+1, n]."""
    transfer: Floats
    """A lower bound on the price of each link's capacity, shape [T, L].

    The true price can be higher if points then swap places without any node's load changing.
    """


def capacity_prices(problem: MovementProblem, plan: MovementPlan) -> CapacityPrices:
    """Return the shadow prices at an optimal plan. They are 0 wherever capacity is left."""
    load = plan.processed - problem.carried_over()
    # The network approximates each node's cost piecewise linearly. These breakpoints make it exact within one point of
    # the plan's load.
    network = build_network(problem, breakpoints_around(problem.free_capacity(), load, 1))
    flows = network.flows_from_plan(problem, plan)
    # What is saved by taking one point away from each source. The extra last interval has no sources.
    source_savings = -residual_distances(network, flows)[: load.size - problem.nodes].reshape(problem.arrivals.shape)
    processing_vertices = slice(problem.arrivals.size, -1)
    marginal_node_cost = residual_distances(network, flows, to_sink=True)[processing_vertices].reshape(load.shape)
    # Extra capacity at a node is filled by the point that gains most. It comes from the node's own source, or over a
    # link with capacity left.
    best_gain = np.full(load.shape, -np.inf)
    best_gain[:-1] = source_savings
    has_spare_capacity = plan.moved < problem.transfer_capacity
    gain_by_link = np.where(has_spare_capacity, source_savings[:, problem.senders] - problem.transfer_cost, -np.inf)
    for interval, gains in enumerate(gain_by_link):
        np.maximum.at(best_gain[interval + 1], problem.receivers, gains)
    next_point_cost = point_cost(problem, load[..., None], load[..., None] + 1)[..., 0]
    is_full = (
        (load == problem.free_capacity())
        & (problem.compute_capacity >= problem.carried_over())
        & np.isfinite(problem.compute_cost)
    )
    compute = np.where(is_full, np.maximum(0, best_gain - next_point_cost), 0)
    is_not_binding = (
        has_spare_capacity | np.isinf(problem.transfer_cost) | (plan.moved == problem.arrivals[:, problem.senders])
    )
    link_gain = source_savings[:, problem.senders] - problem.transfer_cost - marginal_node_cost[1:, problem.receivers]
    transfer = np.where(is_not_binding, 0, np.maximum(0, link_gain))
    return CapacityPrices(compute, transfer)


def residual_distances(network: FlowNetwork, flows: Integers, to_sink: bool = False) -> Floats:
    """Return the cost of the cheapest residual path from the sink to each vertex, or from each to the sink.

    A residual path adds one point to arcs with spare capacity, or takes one back from arcs in the opposite direction.
    The distance is inf if there is no such path. If the flows are optimal, the distances in either direction are dual
    prices.
    """
    distance = np.full(len(network.supplies), np.inf)
    distance[-1] = 0
    return relax_distances(distance, network, flows, network.costs, to_sink)


def relax_distances(
    distance: Floats, network: FlowNetwork, flows: Integers, costs: Floats, to_sink: bool = False
) -> Floats:
    """Shorten the distances in place until no residual arc improves one (Bellman-Ford), and return them."""
    has_capacity, has_flow = flows < network.capacities, flows > 0
    tails = np.concatenate([network.tails[has_capacity], network.heads[has_flow]])
    heads = np.concatenate([network.heads[has_capacity], network.tails[has_flow]])
    costs = np.concatenate([costs[has_capacity], -costs[has_flow]])
    if to_sink:
        tails, heads = heads, tails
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
