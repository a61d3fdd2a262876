"""Theorems 2, 4, 5 and 6 of Tu et al. as functions. Theorem 3 is in closed.py."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fog_common.errors import ConfigError
from fog_learning.protocols.offload.movement.problem import Floats


def capacity_for_wait(rate: ArrayLike, wait: float) -> Floats:
    """Theorem 2: points per interval that a node may be given so that they wait at most `wait` intervals on average before their turn.

    rate: points per interval that the node processes on average; the time of each is exponentially distributed, and points come evenly (D/M/1). The
    waiting time does not include the processing itself.
    """
    rates = np.asarray(rate, dtype=np.float64)
    busy = wait * rates / (1 + wait * rates)
    capacity: Floats = -rates * (1 - busy) / np.log(busy)
    return capacity


def shares_with_server(
    devices: int, arrivals: float, device_cost: float, server_cost: float, transfer_cost: float, error_cost: float
) -> tuple[float, float]:
    """Theorem 4: (sent, discarded) fractions of each device's `arrivals` points per interval, where one server takes points of all devices.

    Costs per point; error_cost: γ of the error γ G^(-1/2) of each device and of the server. No capacities. ConfigError if there are too few points for
    the formula, i.e. if nothing would be discarded.
    """
    kept = (error_cost / (2 * device_cost)) ** (2 / 3) / arrivals
    sent = (error_cost / (2 * (server_cost + transfer_cost))) ** (2 / 3) / (devices * arrivals)
    if kept + sent > 1:
        raise ConfigError(f"arrivals: {arrivals:g} points are too few, {(kept + sent) * arrivals:g} are worth their cost")
    return sent, 1 - kept - sent


def offloading_value(degrees: ArrayLike, largest_cost: float) -> float:
    """Theorem 5: what a point's processing costs less on average if it may be sent to any neighbour for nothing.

    degrees: number of neighbours of each node; the nodes' costs are uniform between 0 and `largest_cost`. The paper's alternating sum (15) equals
    C k / (2 (k+2)) for k neighbours, and loses all its digits in floats from k = 55 on.
    """
    k = np.asarray(degrees, dtype=np.float64)
    return float(np.mean(largest_cost * k / (2 * (k + 2))))


def expected_overloads(nodes: int, links: Sequence[tuple[int, int]] | NDArray[np.int64], arrivals: float, capacities: ArrayLike) -> float:
    """Theorem 6: number of nodes that get more points than their capacity if all points go their cheapest way.

    An approximation: it compares capacities with the *expected* load of the nodes with as many neighbours. links: both directions of each; arrivals:
    points of each node; capacities: equally likely values. Costs are independent and alike, links cost nothing, nothing is discarded.
    """
    ends = np.asarray(links, dtype=np.int64).reshape(-1, 2)
    degree = np.bincount(ends[:, 0], minlength=nodes)
    leaves = degree / (degree + 1.0)  # the cheapest of k+1 is a neighbour
    received = np.bincount(ends[:, 1], leaves[ends[:, 0]] / degree[ends[:, 0]], nodes)
    alike = np.bincount(degree, received) / np.maximum(1, np.bincount(degree))
    load = arrivals * (1 - leaves + alike[degree])
    return float((np.asarray(capacities, dtype=np.float64)[None, :] <= load[:, None]).mean(axis=1).sum())
