"""The dual prices of capacity, which bound how much cheaper than a plan any other can be."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np

from fog_learning.protocols.offload.movement.network import FlowNetwork, breakpoints_around, build_network, point_cost
from fog_learning.protocols.offload.movement.problem import Floats, Integers, MovementPlan, MovementProblem

ROUNDS: Final = 1000
"""Most arcs of a way in the residual network."""


@dataclass(frozen=True, eq=False)
class CapacityPrices:
    """By how much the least cost falls if one capacity grows by one point."""

    compute: Floats
    """[T+1, n]."""
    transfer: Floats
    """[T, L]; at least: it can be more if points then change places without any being processed elsewhere."""


def capacity_prices(problem: MovementProblem, plan: MovementPlan) -> CapacityPrices:
    """Prices at an optimal plan; 0 where capacity is left."""
    load = plan.processed - problem.carried_over()
    network = build_network(problem, breakpoints_around(problem.room(), load, 1))
    flows = network.flows(problem, plan)
    saved = -distances(network, flows)[: load.size - problem.nodes].reshape(problem.arrivals.shape)
    added = distances(network, flows, to_sink=True)[problem.arrivals.size : -1].reshape(load.shape)
    # a point that leaves its source for one more place at a node: from the node's own source, or over a link with capacity left
    gained = np.full(load.shape, -np.inf)
    gained[:-1] = saved
    spare = plan.moved < problem.transfer_capacity
    sent = np.where(spare, saved[:, problem.senders] - problem.transfer_cost, -np.inf)
    for row, gains in enumerate(sent):
        np.maximum.at(gained[row + 1], problem.receivers, gains)
    following = point_cost(problem, load[..., None], load[..., None] + 1)[..., 0]
    full = (load == problem.room()) & (problem.compute_capacity >= problem.carried_over()) & np.isfinite(problem.compute_cost)
    compute = np.where(full, np.maximum(0, gained - following), 0)
    closed = spare | np.isinf(problem.transfer_cost) | (plan.moved == problem.arrivals[:, problem.senders])
    transfer = np.where(closed, 0, np.maximum(0, saved[:, problem.senders] - problem.transfer_cost - added[1:, problem.receivers]))
    return CapacityPrices(compute, transfer)


def distances(network: FlowNetwork, flows: Integers, to_sink: bool = False) -> Floats:
    """Per node: cost of the cheapest way there from the sink (or to it) on which one more point could go, or one that goes the other way be taken
    back; inf without any. Both are dual prices if the flows are optimal."""
    length = np.full(len(network.supplies), np.inf)
    length[-1] = 0
    return shortened(length, network, flows, network.costs, to_sink)


def shortened(length: Floats, network: FlowNetwork, flows: Integers, costs: Floats, to_sink: bool = False) -> Floats:
    """The distances that are left when no residual arc gives a shorter one (Bellman-Ford)."""
    room, used = flows < network.capacities, flows > 0
    tails = np.concatenate([network.tails[room], network.heads[used]])
    heads = np.concatenate([network.heads[room], network.tails[used]])
    costs = np.concatenate([costs[room], -costs[used]])
    if to_sink:
        tails, heads = heads, tails
    order = np.argsort(heads, kind="stable")
    tails, heads, costs = tails[order], heads[order], costs[order]
    starts = np.flatnonzero(np.diff(heads, prepend=-1))
    reached = heads[starts]
    for _ in range(ROUNDS if len(starts) else 0):
        shorter = np.minimum.reduceat(length[tails] + costs, starts)
        falls = shorter < length[reached]
        if not falls.any():
            break
        length[reached[falls]] = shorter[falls]
    return length


def relaxation(problem: MovementProblem, network: FlowNetwork, flows: Integers, most: Integers) -> tuple[Integers, float]:
    """(G, bound) for error: sqrt. bound: no plan costs less; G: [T+1, n] loads, less what was carried over, that are best if each point in them is
    paid for at the network's dual prices (Lagrangian relaxation: any prices give a bound). most: [T+1, n] of the loads."""
    carried = problem.carried_over()
    prices = -distances(network, flows)
    price = prices[problem.arrivals.size : -1].reshape(most.shape)
    used = (most > 0) & np.isfinite(price)
    excess = np.where(used, problem.compute_cost - price, np.inf)
    with np.errstate(divide="ignore", invalid="ignore"):
        ideal = np.where(excess > 0, (problem.error_cost / (2 * excess)) ** (2 / 3) - 1 - carried, most)
    below = np.floor(np.clip(ideal, 0, most))
    # the cost is convex: the best whole number is beside the ideal one
    loads = np.stack([below, np.minimum(below + 1, most)])
    nodes = np.where(used, excess, 0) * loads + problem.error_cost / np.sqrt(loads + carried + 1)
    best = np.where(nodes[0] <= nodes[1], loads[0], loads[1]).astype(np.int64)
    tails, heads = network.tails[: network.first_process], network.heads[: network.first_process]
    costs = np.zeros(len(tails))
    costs[network.first_move : network.first_discard] = problem.transfer_cost[network.moves]  # those of the network are rounded
    routes = network.capacities[: len(tails)] * np.minimum(0, costs - prices[tails] + prices[heads])
    sources, held = network.supplies > 0, problem.carried > 0
    fixed = (problem.compute_cost[0, held] * problem.carried[held]).sum() + (network.supplies[sources] * prices[sources]).sum()
    return best, float(nodes.min(axis=0).sum() + routes.sum() + fixed)
