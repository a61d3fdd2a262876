"""Express the choice of which node processes which training data as a min-cost flow.

The problem is that of network-aware learning (Tu et al. 2020), and `problem.py` defines it.

Each point takes one of these paths from its source, interval t at node i, to the sink:

- source (t, i) -> node (t, i) -> sink, if it is processed where it arrived;
- source (t, i) -> node (t+1, j) -> sink, if it is sent over the link i -> j;
- source (t, i) -> sink, if it is discarded.

The error cost prices lost accuracy with a factor f. It is either f for each discarded point (`linear`), or f
(G+1)^(-1/2) for each node and interval (`sqrt`), which is convex in G. That curve becomes several arcs from the node to
the sink with rising costs, each a chord (segment) between two of K loads, the breakpoints. If every G of a plan lies
between chords that are one point wide, the plan is optimal for the curve itself, because one point more or less then
costs what it does on the curve.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from fog_learning.protocols.offload.movement.problem import (
    Booleans,
    Floats,
    Indices,
    Integers,
    MovementPlan,
    MovementProblem,
    build_plan,
)

EXACT_COST_RESOLUTION: Final = 2.0**-46
"""The negligible rounding of "exact" costs, as a fraction of the largest cost.

It is about 1e-14. MAX_COST_UNITS raises it to 1e-12 when nodes times intervals reach 20 000.
"""
ROUGH_COST_RESOLUTION: Final = 2.0**-7
"""The rounding of costs for a first, rough solution, as a fraction of the median cost."""
MAX_COST_UNITS: Final = 2.0**54
"""The limit on the largest cost times the number of vertices. OR-tools sums up to 2^9 such products in 64 bits."""


@dataclass(frozen=True, eq=False)
class FlowNetwork:
    """A flow network, as arrays with one entry for each arc.

    The arcs come in four groups: keep, move, discard and process. Each runs from its tail to its head. The
    vertices are the sources (numbered t n + i), then one for each interval and node, and last the sink.
    """

    tails: Indices
    heads: Indices
    capacities: Integers
    costs: Floats
    """Each arc's cost per point. They are multiples of `cost_unit`, a power of two, so their sums are exact."""
    cost_unit: float
    supplies: Integers
    """The supply of each vertex. They sum to 0."""
    moves: tuple[Integers, Integers]
    """The (interval, link) of each move arc."""
    discards: tuple[Integers, Integers]
    """The (interval, node) of each discard arc."""
    segment_starts: Integers
    """The load, without the points carried over, at which each process arc begins."""

    @property
    def first_process_arc(self) -> int:
        return len(self.tails) - len(self.segment_starts)

    @property
    def first_discard_arc(self) -> int:
        return self.first_process_arc - len(self.discards[0])

    @property
    def first_move_arc(self) -> int:
        return self.first_discard_arc - len(self.moves[0])

    def with_rough_costs(self) -> FlowNetwork:
        """Return the same network with coarsely rounded costs, which is faster to solve."""
        typical = float(np.median(np.abs(self.costs[self.costs != 0]))) if self.costs.any() else 1.0
        cost_unit = max(self.cost_unit, float(2.0 ** np.round(np.log2(typical * ROUGH_COST_RESOLUTION))))
        return replace(self, costs=np.rint(self.costs / cost_unit) * cost_unit, cost_unit=cost_unit)

    def subnetwork(self, arcs: Booleans) -> FlowNetwork:
        """Return the network with only these arcs. Its arc groups are no longer valid."""
        return replace(
            self,
            tails=self.tails[arcs],
            heads=self.heads[arcs],
            capacities=self.capacities[arcs],
            costs=self.costs[arcs],
        )

    def plan_from_flows(self, problem: MovementProblem, flows: Integers) -> MovementPlan:
        """Convert the flows of all arcs into a plan."""
        moved, discarded = np.zeros_like(problem.transfer_capacity), np.zeros_like(problem.arrivals)
        moved[self.moves] = flows[self.first_move_arc : self.first_discard_arc]
        discarded[self.discards] = flows[self.first_discard_arc : self.first_process_arc]
        return build_plan(problem, moved, discarded)


def max_processable(problem: MovementProblem) -> Integers:
    """Return each node's largest possible load [T+1, n], without the points carried over.

    That is its free capacity or all the points that can reach it, whichever is less.
    """
    reachable_points = np.zeros_like(problem.compute_capacity)
    reachable_points[:-1] = problem.arrivals
    sent = np.minimum(problem.transfer_capacity, problem.arrivals[:, problem.senders])
    for interval, points in enumerate(sent):
        reachable_points[interval + 1] += np.bincount(problem.receivers, points, problem.nodes).astype(np.int64)
    max_loads: Integers = np.minimum(reachable_points, problem.free_capacity())
    return max_loads


def initial_breakpoints(max_loads: Integers, segments: int) -> Integers:
    """Return non-decreasing loads [T+1, n, segments+1] from 0 to `max_loads`, whose chords err about equally."""
    # A chord of (G+1)^(-1/2) errs about equally over equal steps of (G+1)^(-1/4), so space the loads by those.
    share = np.linspace(0, 1, segments + 1) * (1 - (max_loads[..., None] + 1.0) ** -0.25)
    return np.clip(np.rint((1 - share) ** -4.0 - 1).astype(np.int64), 0, max_loads[..., None])


def breakpoints_around(max_loads: Integers, centre: Integers, width: int) -> Integers:
    """Return non-decreasing loads [T+1, n, K] from 0 to `max_loads`.

    They include every load within `width` of the centre, and beyond that lie at doubling distances.
    """
    outer_offsets = width * 2 ** np.arange(1, 2 + int(max_loads.max(initial=1)).bit_length())
    distance = np.concatenate([-outer_offsets[::-1], np.arange(-width, width + 1), outer_offsets])
    breakpoints: Integers = np.clip(centre[..., None] + distance, 0, max_loads[..., None])
    return breakpoints


def point_cost(problem: MovementProblem, start: Integers, end: Integers) -> Floats:
    """Return the mean cost per point of raising the load from `start` to `end`.

    All three have shape [T+1, n, K], and the loads exclude the points carried over.
    """
    compute: Floats = np.broadcast_to(problem.compute_cost[..., None], start.shape)
    if problem.error == "linear":
        return compute
    a, b = (np.sqrt(load + problem.carried_over()[..., None] + 1.0) for load in (start, end))
    # This is the chord's slope (1/b - 1/a) / (b² - a²), in a form that loses no digits where the curve is flat.
    costs: Floats = compute - problem.error_cost[..., None] / (a * b * (a + b))
    return costs


def build_network(problem: MovementProblem, breakpoints: Integers, rough: bool = False) -> FlowNetwork:
    """Build the network of the arcs that an optimal plan can use.

    Args:
        breakpoints: Non-decreasing loads [T+1, n, K], from 0 to at most the node's free capacity.
        rough: Whether to round the costs coarsely, for speed.
    """
    arrivals = problem.arrivals
    nodes = problem.nodes
    source_count = arrivals.size
    sink = arrivals.size + problem.compute_cost.size
    discard_cost = problem.error_cost[:-1] if problem.error == "linear" else np.zeros(arrivals.shape)
    # A source without points gets -inf, so that it fails the tests below and gets no arcs.
    discard_cost = np.where(arrivals > 0, discard_cost, -np.inf)
    zero_load = np.zeros((*problem.compute_cost.shape, 1), dtype=np.int64)
    first_point_cost = np.where(
        problem.free_capacity() > 0, point_cost(problem, zero_load, zero_load + 1)[..., 0], np.inf
    )
    # Leave out each path on which even the first, cheapest point costs as much as discarding it.
    keep_intervals, keep_nodes = np.nonzero(first_point_cost[:-1] < discard_cost)
    move_costs = (
        np.where(problem.transfer_capacity > 0, problem.transfer_cost, np.inf) + first_point_cost[1:, problem.receivers]
    )
    moves = np.nonzero(move_costs < discard_cost[:, problem.senders])
    move_intervals, move_links = moves
    discards = np.nonzero(np.isfinite(discard_cost))
    discard_intervals, discard_nodes = discards
    is_worth_processing = first_point_cost < discard_cost.max()
    segments = np.nonzero((np.diff(breakpoints) > 0) & is_worth_processing[..., None])
    starts, widths = breakpoints[..., :-1][segments], np.diff(breakpoints)[segments]
    slopes = point_cost(problem, breakpoints[..., :-1], breakpoints[..., 1:])[segments]

    keep_sources = keep_intervals * nodes + keep_nodes
    move_sources = move_intervals * nodes + problem.senders[move_links]
    discard_sources = discard_intervals * nodes + discard_nodes
    receivers = (move_intervals + 1) * nodes + problem.receivers[move_links]
    segment_intervals, segment_nodes, _ = segments
    processors = segment_intervals * nodes + segment_nodes
    arrived = arrivals.ravel()
    # The (tails, heads, capacities, costs) of the keep, move, discard and process arcs.
    groups = (
        (keep_sources, source_count + keep_sources, arrived[keep_sources], np.zeros(len(keep_sources))),
        (
            move_sources,
            source_count + receivers,
            np.minimum(problem.transfer_capacity[moves], arrived[move_sources]),
            problem.transfer_cost[moves],
        ),
        (discard_sources, np.full(len(discard_sources), sink), arrived[discard_sources], discard_cost[discards]),
        (source_count + processors, np.full(len(processors), sink), widths, slopes),
    )
    tails, heads, capacities, costs = (np.concatenate(column) for column in zip(*groups, strict=True))
    # The cost unit must not depend on the breakpoints, so that all networks of a problem round a point's cost alike.
    extremes = (
        problem.transfer_cost[moves],
        discard_cost[discards],
        first_point_cost[is_worth_processing],
        problem.compute_cost[is_worth_processing],
    )
    max_cost = max(float(np.abs(values).max(initial=0.0)) for values in extremes) or 1.0
    # `sink + 2` is one more than the number of vertices.
    cost_unit = float(2.0 ** np.ceil(np.log2(max_cost * max(EXACT_COST_RESOLUTION, (sink + 2) / MAX_COST_UNITS))))
    supplies = np.concatenate([arrived, np.zeros(problem.compute_cost.size, dtype=np.int64), [-arrivals.sum()]])
    network = FlowNetwork(
        tails.astype(np.int32),
        heads.astype(np.int32),
        capacities,
        np.rint(costs / cost_unit) * cost_unit,
        cost_unit,
        supplies,
        (move_intervals, move_links),
        (discard_intervals, discard_nodes),
        starts,
    )
    return network.with_rough_costs() if rough else network
