"""Theorems 2 to 6 of Tu et al. 2020, "Network-Aware Optimization of Distributed Learning for Fog Computing"."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fog_common.errors import ConfigError
from fog_learning.protocols.offload.movement.problem import Floats, MovementPlan, MovementProblem, build_plan


def cheapest_uncapacitated_plan(problem: MovementProblem) -> MovementPlan:
    """Theorem 3: return the cheapest plan for the linear error cost, treating every capacity above 0 as unlimited.

    All points of one node and interval are processed there, sent to the cheapest neighbour, or discarded. At equal cost
    they stay. Raise ConfigError if some point has none of these options.
    """
    if problem.error != "linear":
        raise ConfigError("the closed form needs error: linear")
    # The nodes' costs have one row more than there are intervals, for the points that are sent in the last one. So
    # [:-1] gives the costs in a point's own interval, and [1:] those in the next.
    processing_costs = np.where(problem.compute_capacity > 0, problem.compute_cost, np.inf)
    move_costs = (
        np.where(problem.transfer_capacity > 0, problem.transfer_cost, np.inf) + processing_costs[1:, problem.receivers]
    )
    best_move_cost = np.full(problem.arrivals.shape, np.inf)
    best_link = np.zeros_like(problem.arrivals)
    if len(problem.senders):
        # Group the links by sender, and find each sender's cheapest link in each interval.
        order = np.argsort(problem.senders, kind="stable")
        senders, starts = np.unique(problem.senders[order], return_index=True)
        best_move_cost[:, senders] = np.minimum.reduceat(move_costs[:, order], starts, axis=1)
        intervals, links = np.nonzero(move_costs == best_move_cost[:, problem.senders])
        best_link[intervals, problem.senders[links]] = links
    min_cost = np.minimum(processing_costs[:-1], np.minimum(best_move_cost, problem.error_cost[:-1]))
    if (np.isinf(min_cost) & (problem.arrivals > 0)).any():
        interval, node = np.argwhere(np.isinf(min_cost) & (problem.arrivals > 0))[0]
        raise ConfigError(f"points of node {node} in interval {interval} can neither be processed nor discarded")
    stays = processing_costs[:-1] == min_cost
    points_per_link = np.zeros_like(problem.transfer_capacity)
    intervals, nodes = np.nonzero(~stays & (best_move_cost == min_cost))
    points_per_link[intervals, best_link[intervals, nodes]] = problem.arrivals[intervals, nodes]
    # The last argument is the points that are discarded.
    return build_plan(problem, points_per_link, np.where(~stays & (best_move_cost > min_cost), problem.arrivals, 0))


def capacity_for_wait(rate: ArrayLike, wait: float) -> Floats:
    """Theorem 2: return the points per interval that a node can take if they may wait `wait` intervals on average.

    `rate` is the mean number of points that the node processes in an interval. Processing times are exponentially
    distributed and points arrive evenly (a D/M/1 queue). The waiting time does not include the processing itself.
    """
    rates = np.asarray(rate, dtype=np.float64)
    wait_probability = wait * rates / (1 + wait * rates)
    capacity: Floats = -rates * (1 - wait_probability) / np.log(wait_probability)
    return capacity


def fractions_with_server(
    devices: int, arrivals: float, device_cost: float, server_cost: float, transfer_cost: float, error_cost: float
) -> tuple[float, float]:
    """Theorem 4: return the fractions of its points that each device sends and discards, with one shared server.

    `arrivals` points reach each device in an interval. Costs are per point, and there are no capacities. `error_cost`
    is the γ in the error γ G^(-1/2) of a device or server that processes G points. Raise ConfigError if there are too
    few points for the formula, which is when nothing would be discarded.
    """
    kept = (error_cost / (2 * device_cost)) ** (2 / 3) / arrivals
    sent = (error_cost / (2 * (server_cost + transfer_cost))) ** (2 / 3) / (devices * arrivals)
    if kept + sent > 1:
        raise ConfigError(
            f"arrivals: {arrivals:g} points are too few, {(kept + sent) * arrivals:g} are worth their cost"
        )
    return sent, 1 - kept - sent


def offloading_value(degrees: ArrayLike, largest_cost: float) -> float:
    """Theorem 5: return the mean saving per point if a point may be sent to any neighbour for free.

    `degrees` is each node's number of neighbours. The nodes' costs are uniform between 0 and C = `largest_cost`. This
    uses C k / (2 (k+2)) for k neighbours. The paper's alternating sum (15) is equal, but loses all its digits in
    floating point from k = 55 on.
    """
    k = np.asarray(degrees, dtype=np.float64)
    return float(np.mean(largest_cost * k / (2 * (k + 2))))


def expected_overloads(
    nodes: int, links: Sequence[tuple[int, int]] | NDArray[np.int64], arrivals: float, capacities: ArrayLike
) -> float:
    """Theorem 6: estimate how many nodes exceed their capacity if every point takes its cheapest option.

    It is an approximation, because it compares a capacity with the *expected* load of nodes of the same degree. It
    assumes that costs are independent and identically distributed, that links are free, and that nothing is discarded.

    Args:
        links: Both directions of every link.
        arrivals: The points that arrive at each node.
        capacities: The possible capacities of a node, all equally likely.
    """
    ends = np.asarray(links, dtype=np.int64).reshape(-1, 2)
    degree = np.bincount(ends[:, 0], minlength=nodes)
    # The probability that the cheapest of a node and its neighbours is a neighbour.
    offload_probability = degree / (degree + 1.0)
    received = np.bincount(ends[:, 1], offload_probability[ends[:, 0]] / degree[ends[:, 0]], nodes)
    received_by_degree = np.bincount(degree, received) / np.maximum(1, np.bincount(degree))
    load = arrivals * (1 - offload_probability + received_by_degree[degree])
    return float((np.asarray(capacities, dtype=np.float64)[None, :] <= load[:, None]).mean(axis=1).sum())
