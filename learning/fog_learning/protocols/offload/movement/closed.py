"""Without capacities each point goes its cheapest way (Theorem 3 of Tu et al.)."""

from __future__ import annotations

import numpy as np

from fog_common.errors import ConfigError
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem, plan_of


def cheapest_ways(problem: MovementProblem) -> MovementPlan:
    """All points of a node and interval are processed there, sent to the cheapest neighbour or discarded (error: linear), as if capacities above 0
    had no limit. At equal cost points stay. ConfigError if there is no way for some point."""
    if problem.error != "linear":
        raise ConfigError("the closed form needs error: linear")
    compute = np.where(problem.compute_capacity > 0, problem.compute_cost, np.inf)
    ways = np.where(problem.transfer_capacity > 0, problem.transfer_cost, np.inf) + compute[1:, problem.receivers]
    neighbour, link = np.full(problem.arrivals.shape, np.inf), np.zeros_like(problem.arrivals)
    if len(problem.senders):
        order = np.argsort(problem.senders, kind="stable")
        senders, starts = np.unique(problem.senders[order], return_index=True)
        neighbour[:, senders] = np.minimum.reduceat(ways[:, order], starts, axis=1)
        rows, links = np.nonzero(ways == neighbour[:, problem.senders])
        link[rows, problem.senders[links]] = links
    least = np.minimum(compute[:-1], np.minimum(neighbour, problem.error_cost[:-1]))
    if (np.isinf(least) & (problem.arrivals > 0)).any():
        interval, node = np.argwhere(np.isinf(least) & (problem.arrivals > 0))[0]
        raise ConfigError(f"points of node {node} in interval {interval} can neither be processed nor discarded")
    stays = compute[:-1] == least
    moved = np.zeros_like(problem.transfer_capacity)
    rows, nodes = np.nonzero(~stays & (neighbour == least))
    moved[rows, link[rows, nodes]] = problem.arrivals[rows, nodes]
    return plan_of(problem, moved, np.where(~stays & (neighbour > least), problem.arrivals, 0))
