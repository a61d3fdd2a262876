"""The problem as a min-cost flow. Each point takes one of these ways from its source (t, i) to the sink:

    source (t, i) -> node (t, i)   -> sink      processed where it arrived
    source (t, i) -> node (t+1, j) -> sink      sent over the link i -> j
    source (t, i) -> sink                       discarded

The error cost f (G+1)^(-1/2) is convex in G: several arcs node -> sink whose costs rise, each the chord over some values of G. A plan in which every
G lies between chords of one point is optimal for the curve itself, because there one point more or less costs what it does on the curve.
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
"""Rounding of costs that cannot be told from none, as a fraction of the largest one: 1e-14, or 1e-12 for 20 000 nodes and intervals."""
ROUGH_COST_RESOLUTION: Final = 2.0**-7
"""Rounding of costs for a first solution, as a fraction of a typical one."""
MAX_COST_UNITS: Final = 2.0**54
"""Of the largest cost, times nodes: OR-tools computes with that product in 64 bits, and sums up to 2^9 of them."""


@dataclass(frozen=True, eq=False)
class FlowNetwork:
    """Arcs in four groups: keep, move, discard, process. Nodes: sources t n + i, then processing nodes, then the sink."""

    tails: Indices
    heads: Indices
    capacities: Integers
    costs: Floats
    """Per point: whole multiples of `cost_unit`, which is a power of two, so that sums of them are exact."""
    cost_unit: float
    supplies: Integers
    """Per node; their sum is 0."""
    moves: tuple[Integers, Integers]
    """(interval, link) of the second group."""
    discards: tuple[Integers, Integers]
    """(interval, node) of the third group."""
    segment_starts: Integers
    """G, less what was carried over, at which each arc of the last group begins."""

    @property
    def first_process_arc(self) -> int:
        """Number of arcs in the first three groups."""
        return len(self.tails) - len(self.segment_starts)

    @property
    def first_discard_arc(self) -> int:
        """Number of arcs in the first two groups."""
        return self.first_process_arc - len(self.discards[0])

    @property
    def first_move_arc(self) -> int:
        """Number of arcs in the first group."""
        return self.first_discard_arc - len(self.moves[0])

    def with_rough_costs(self) -> FlowNetwork:
        """The same with rough costs."""
        typical = float(np.median(np.abs(self.costs[self.costs != 0]))) if self.costs.any() else 1.0
        cost_unit = max(self.cost_unit, float(2.0 ** np.round(np.log2(typical * ROUGH_COST_RESOLUTION))))
        return replace(self, costs=np.rint(self.costs / cost_unit) * cost_unit, cost_unit=cost_unit)

    def subnetwork(self, arcs: Booleans) -> FlowNetwork:
        """The same with some of the arcs, whose groups are no longer known."""
        return replace(
            self,
            tails=self.tails[arcs],
            heads=self.heads[arcs],
            capacities=self.capacities[arcs],
            costs=self.costs[arcs],
        )

    def plan_from_flows(self, problem: MovementProblem, flows: Integers) -> MovementPlan:
        """The plan that the flows of all arcs stand for."""
        moved, discarded = np.zeros_like(problem.transfer_capacity), np.zeros_like(problem.arrivals)
        moved[self.moves] = flows[self.first_move_arc : self.first_discard_arc]
        discarded[self.discards] = flows[self.first_discard_arc : self.first_process_arc]
        return build_plan(problem, moved, discarded)

    def flows_from_plan(self, problem: MovementProblem, plan: MovementPlan) -> Integers:
        """The flows of all arcs that stand for the plan."""
        load = (plan.processed - problem.carried_over()).ravel()[
            self.tails[self.first_process_arc :] - problem.arrivals.size
        ]
        process = np.clip(load - self.segment_starts, 0, self.capacities[self.first_process_arc :])
        return np.concatenate(
            [
                plan.kept.ravel()[self.tails[: self.first_move_arc]],
                plan.moved[self.moves],
                plan.discarded[self.discards],
                process,
            ]
        )


def max_processable(problem: MovementProblem) -> Integers:
    """[T+1, n] points that a node can come to process, beyond those carried over: its capacity, or all that can reach it."""
    reachable_points = np.zeros_like(problem.compute_capacity)
    reachable_points[:-1] = problem.arrivals
    sent = np.minimum(problem.transfer_capacity, problem.arrivals[:, problem.senders])
    for row, points in enumerate(sent):
        reachable_points[row + 1] += np.bincount(problem.receivers, points, problem.nodes).astype(np.int64)
    max_loads: Integers = np.minimum(reachable_points, problem.free_capacity())
    return max_loads


def initial_breakpoints(max_loads: Integers, segments: int) -> Integers:
    """[T+1, n, pieces+1] rising values of G from 0 to `max_loads`, some of them equal; the chords between them miss the curve by about the same."""
    share = np.linspace(0, 1, segments + 1) * (1 - (max_loads[..., None] + 1.0) ** -0.25)
    return np.clip(np.rint((1 - share) ** -4.0 - 1).astype(np.int64), 0, max_loads[..., None])


def breakpoints_around(max_loads: Integers, centre: Integers, width: int) -> Integers:
    """[T+1, n, K] rising values of G from 0 to `max_loads`, some of them equal: all within `width` of the centre, then at doubling distance."""
    outer_offsets = width * 2 ** np.arange(1, 2 + int(max_loads.max(initial=1)).bit_length())
    distance = np.concatenate([-outer_offsets[::-1], np.arange(-width, width + 1), outer_offsets])
    breakpoints: Integers = np.clip(centre[..., None] + distance, 0, max_loads[..., None])
    return breakpoints


def point_cost(problem: MovementProblem, start: Integers, end: Integers) -> Floats:
    """[T+1, n, K] what each point from G = start to G = end costs on average. start, end: [T+1, n, K], without what was carried over."""
    compute: Floats = np.broadcast_to(problem.compute_cost[..., None], start.shape)
    if problem.error == "linear":
        return compute
    a, b = (np.sqrt(load + problem.carried_over()[..., None] + 1.0) for load in (start, end))
    # this form is exact where the curve is flat, too
    costs: Floats = compute - problem.error_cost[..., None] / (a * b * (a + b))
    return costs


def build_network(problem: MovementProblem, breakpoints: Integers, rough: bool = False) -> FlowNetwork:
    """The arcs that an optimal plan can use. points: [T+1, n, K] rising breakpoints of G, from 0 to at most the node's room.

    rough: with costs that are rounded for speed.
    """
    arrivals, nodes = problem.arrivals, problem.nodes
    source_count, sink = arrivals.size, arrivals.size + problem.compute_cost.size
    discard_cost = problem.error_cost[:-1] if problem.error == "linear" else np.zeros(arrivals.shape)
    discard_cost = np.where(arrivals > 0, discard_cost, -np.inf)
    zero_load = np.zeros((*problem.compute_cost.shape, 1), dtype=np.int64)
    first_point_cost = np.where(
        problem.free_capacity() > 0, point_cost(problem, zero_load, zero_load + 1)[..., 0], np.inf
    )
    # a way that costs as much as discarding from its first point on is never needed
    keeps = np.nonzero(first_point_cost[:-1] < discard_cost)
    move_costs = (
        np.where(problem.transfer_capacity > 0, problem.transfer_cost, np.inf) + first_point_cost[1:, problem.receivers]
    )
    moves = np.nonzero(move_costs < discard_cost[:, problem.senders])
    discards = np.nonzero(np.isfinite(discard_cost))
    is_worth_processing = first_point_cost < discard_cost.max()
    segments = np.nonzero((np.diff(breakpoints) > 0) & is_worth_processing[..., None])
    starts, widths = breakpoints[..., :-1][segments], np.diff(breakpoints)[segments]
    slopes = point_cost(problem, breakpoints[..., :-1], breakpoints[..., 1:])[segments]

    keep_sources, move_sources, discard_sources = (
        rows * nodes + columns for rows, columns in (keeps, (moves[0], problem.senders[moves[1]]), discards)
    )
    receivers, processors = (moves[0] + 1) * nodes + problem.receivers[moves[1]], segments[0] * nodes + segments[1]
    arrived = arrivals.ravel()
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
    # the same for all breakpoints, so that their networks agree on the cost of a point
    extremes = (
        problem.transfer_cost[moves],
        discard_cost[discards],
        first_point_cost[is_worth_processing],
        problem.compute_cost[is_worth_processing],
    )
    max_cost = max(float(np.abs(values).max(initial=0.0)) for values in extremes) or 1.0
    cost_unit = float(2.0 ** np.ceil(np.log2(max_cost * max(EXACT_COST_RESOLUTION, (sink + 2) / MAX_COST_UNITS))))
    supplies = np.concatenate([arrived, np.zeros(problem.compute_cost.size, dtype=np.int64), [-arrivals.sum()]])
    network = FlowNetwork(
        tails.astype(np.int32),
        heads.astype(np.int32),
        capacities,
        np.rint(costs / cost_unit) * cost_unit,
        cost_unit,
        supplies,
        (moves[0], moves[1]),
        (discards[0], discards[1]),
        starts,
    )
    return network.with_rough_costs() if rough else network
