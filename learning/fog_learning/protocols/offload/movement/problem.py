"""The optimisation problem of moving training data between nodes, and the plan that solves it.

It is the problem of network-aware learning (Tu et al. 2020), which minimises the cost of processing, sending and
discarding data within the capacities of nodes and links. `planning.py` solves it.

There are n nodes, T intervals and L directed links. A point that arrives at node i in interval t is processed there in
t, or sent over a link and processed by the receiver in t+1, or discarded. An extra interval T, after the last, takes
the points that were sent in T-1. A link from a node to itself lets points wait for one interval.

A node's load G is the number of points that it processes in an interval. The "error cost" prices the accuracy that is
lost by not training on points. All costs are in one unit, such as joules. Square brackets give array shapes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fog_common.errors import ConfigError

Floats: TypeAlias = NDArray[np.float64]
Integers: TypeAlias = NDArray[np.int64]
Indices = NDArray[np.int32]
Booleans = NDArray[np.bool_]
ErrorCost = Literal["linear", "sqrt"]
UNLIMITED: Final = 2**40
"""The capacity of a node or link that has no limit."""
MAX_POINTS: Final = 2**31
"""The limit on the total number of arriving points."""


@dataclass(frozen=True, eq=False)
class MovementProblem:
    """The arrivals, costs and capacities. Build one with `movement_problem`, which checks and broadcasts them."""

    arrivals: Integers
    """The points that arrive, [T, n]."""
    carried: Integers
    """The points sent to each node before interval 0, [n]. It processes them in interval 0 whatever its capacity."""
    compute_cost: Floats
    """The cost of processing a point, [T+1, n]. It is inf, and the capacity 0, while the node is away (absent)."""
    compute_capacity: Integers
    """The points that a node can process, [T+1, n]."""
    senders: Integers
    """The node at which each link starts, [L]."""
    receivers: Integers
    """The node at which each link ends, [L]."""
    transfer_cost: Floats
    """The cost of sending a point, [T, L]. It is inf where the link is missing, and its capacity is then 0."""
    transfer_capacity: Integers
    """The points that a link can carry, [T, L]."""
    error_cost: Floats
    """The factor f of the error cost, [T+1, n].

    With `linear`, each discarded point costs f, and interval T is unused. With `sqrt`, a node costs f (G+1)^(-1/2) in
    each interval.
    """
    error: ErrorCost = "linear"

    @property
    def intervals(self) -> int:
        return len(self.arrivals)

    @property
    def nodes(self) -> int:
        return int(self.arrivals.shape[1])

    def carried_over(self) -> Integers:
        """Return an array [T+1, n] with `carried` in interval 0 and zeros after it."""
        carried = np.zeros_like(self.compute_capacity)
        carried[0] = self.carried
        return carried

    def free_capacity(self) -> Integers:
        """Return the nodes' capacities [T+1, n], less the points carried over."""
        capacity: Integers = np.maximum(0, self.compute_capacity - self.carried_over())
        return capacity


@dataclass(frozen=True, eq=False)
class MovementPlan:
    """Where each point goes, in whole numbers, and what that costs."""

    kept: Integers
    """The points processed where and when they arrived, [T, n]."""
    moved: Integers
    """The points sent over each link, [T, L]."""
    discarded: Integers
    """The points discarded, [T, n]."""
    processed: Integers
    """The load G of each node, [T+1, n]."""
    process_cost: float
    transfer_cost: float
    error_cost: float
    """With `linear`, the cost of the discarded points. With `sqrt`, the sum over all nodes and intervals, T included.
    """

    @property
    def cost(self) -> float:
        return self.process_cost + self.transfer_cost + self.error_cost


def full_mesh(nodes: int) -> list[tuple[int, int]]:
    """Return all links between different nodes, ordered by sender and then by receiver."""
    return [(i, j) for i in range(nodes) for j in range(nodes) if i != j]


def movement_problem(
    arrivals: ArrayLike,
    links: Sequence[tuple[int, int]] | NDArray[Any] = (),
    *,
    compute_cost: ArrayLike,
    transfer_cost: ArrayLike = 0.0,
    error_cost: ArrayLike,
    compute_capacity: ArrayLike = np.inf,
    transfer_capacity: ArrayLike = np.inf,
    error: ErrorCost = "linear",
    carried: ArrayLike = 0,
    deadline: bool = False,
) -> MovementProblem:
    """Check the values, broadcast them to their full shapes, and return the problem.

    An array may leave out leading dimensions, such as [n] for costs that stay the same. A node array with T rows
    repeats its last row for interval T. Capacities are rounded down, and inf means no limit. A cost of inf means that
    the node is away, that the link does not exist, or (for the linear error cost) that points may not be discarded.

    Args:
        deadline: Require every point to be processed before interval T, so that none is sent in the last interval.

    Raises:
        ConfigError: A value cannot be planned with.
    """
    counts = _non_negative_floats("arrivals", arrivals)
    if (
        counts.ndim != 2
        or not counts.size
        or not np.isfinite(counts).all()
        or (counts != np.floor(counts)).any()
        or counts.sum() > MAX_POINTS
    ):
        raise ConfigError(
            f"arrivals: expected whole numbers [intervals, nodes] with a sum of at most {MAX_POINTS}, "
            f"got shape {counts.shape}"
        )
    if error not in ("linear", "sqrt"):
        raise ConfigError(f"error: {error!r} is unknown; allowed: linear, sqrt")
    intervals, nodes = counts.shape
    link_ends = np.asarray(links, dtype=np.int64).reshape(-1, 2)
    if link_ends.size and not (link_ends.min() >= 0 and link_ends.max() < nodes):
        raise ConfigError(f"links: nodes are numbered 0 to {nodes - 1}, got {link_ends.min()} to {link_ends.max()}")
    if len(np.unique(link_ends, axis=0)) < len(link_ends):
        raise ConfigError("links: a pair of nodes is listed twice")
    compute = _broadcast("compute_cost", compute_cost, intervals + 1, nodes, repeat_last_row=True)
    node_capacity = _broadcast("compute_capacity", compute_capacity, intervals + 1, nodes, repeat_last_row=True)
    transfer = _broadcast("transfer_cost", transfer_cost, intervals, len(link_ends))
    link_capacity = _broadcast("transfer_capacity", transfer_capacity, intervals, len(link_ends))
    errors = _broadcast("error_cost", error_cost, intervals + 1, nodes, repeat_last_row=True)
    if error == "sqrt" and np.isinf(errors).any():
        raise ConfigError("error_cost: must be finite with error: sqrt")
    carried_points = _floor_capacity(_broadcast("carried", carried, 1, nodes)[0])
    if (carried_points[np.isinf(compute[0])] > 0).any():
        raise ConfigError(
            f"carried: points wait at node {np.flatnonzero(np.isinf(compute[0]) & (carried_points > 0))[0]}, "
            "which is away in interval 0"
        )
    int_node_capacity = _floor_capacity(np.where(np.isinf(compute), 0, node_capacity))
    int_link_capacity = _floor_capacity(np.where(np.isinf(transfer), 0, link_capacity))
    if deadline:
        int_node_capacity[-1] = 0
    return MovementProblem(
        arrivals=counts.astype(np.int64),
        carried=carried_points,
        compute_cost=compute,
        compute_capacity=int_node_capacity,
        senders=link_ends[:, 0].copy(),
        receivers=link_ends[:, 1].copy(),
        transfer_cost=transfer,
        transfer_capacity=int_link_capacity,
        error_cost=errors,
        error=error,
    )


def build_plan(problem: MovementProblem, moved: Integers, discarded: Integers) -> MovementPlan:
    """Return the plan that sends `moved` [T, L], discards `discarded` [T, n] and processes the rest where it arrived.

    Capacities are not checked.
    """
    kept = problem.arrivals - discarded
    processed = np.zeros((problem.intervals + 1, problem.nodes), dtype=np.int64)
    intervals, links = np.nonzero(moved)
    np.subtract.at(kept, (intervals, problem.senders[links]), moved[intervals, links])
    np.add.at(processed, (intervals + 1, problem.receivers[links]), moved[intervals, links])
    processed[:-1] += kept
    processed[0] += problem.carried
    process = _total_cost(problem.compute_cost, processed)
    transfer = _total_cost(problem.transfer_cost, moved)
    if problem.error == "linear":
        error = _total_cost(problem.error_cost[:-1], discarded)
    else:
        error = float((problem.error_cost / np.sqrt(processed + 1.0)).sum())
    return MovementPlan(kept, moved, discarded, processed, process, transfer, error)


def _total_cost(costs: Floats, points: Integers) -> float:
    """Return the total cost of the points. A cost of inf counts only where there are points."""
    nonzero = np.nonzero(points)
    return float((costs[nonzero] * points[nonzero]).sum())


def fits_capacities(problem: MovementProblem, plan: MovementPlan) -> bool:
    """Whether the plan keeps to all capacities."""
    return bool(
        (plan.moved <= problem.transfer_capacity).all()
        and (plan.processed - problem.carried_over() <= problem.free_capacity()).all()
    )


def _non_negative_floats(name: str, values: ArrayLike) -> Floats:
    """Return the values as floats, or raise ConfigError unless all are numbers of 0 or more."""
    try:
        floats = np.asarray(values, dtype=np.float64)
    except (TypeError, ValueError):
        raise ConfigError(f"{name}: expected numbers") from None
    if not (floats >= 0).all():  # unlike `< 0`, this also catches NaN
        raise ConfigError(f"{name}: expected numbers of 0 or more, got {floats[~(floats >= 0)].flat[0]:g}")
    return floats


def _broadcast(name: str, values: ArrayLike, rows: int, columns: int, repeat_last_row: bool = False) -> Floats:
    """Broadcast the values to [rows, columns]. With `repeat_last_row`, a missing row T copies the one before it."""
    floats = _non_negative_floats(name, values)
    if repeat_last_row and floats.ndim == 2 and len(floats) == rows - 1:
        floats = np.concatenate([floats, floats[-1:]])
    try:
        return np.broadcast_to(floats, (rows, columns)).copy()
    except ValueError:
        raise ConfigError(
            f"{name}: expected an array that fits [{rows}, {columns}], got shape {floats.shape}"
        ) from None


def _floor_capacity(capacity: Floats) -> Integers:
    return np.minimum(np.floor(capacity), UNLIMITED).astype(np.int64)
