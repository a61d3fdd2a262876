"""Generates random fleets (networks of nodes) and offloading plans for network-aware learning (Tu et al. 2020).

In each time interval, data points (training examples) arrive at the nodes. A plan says which of them a node processes,
sends to a neighbour or discards, and each choice has a cost. In array shapes, T counts intervals, n nodes and L links.
Nothing is trained here.
"""

from __future__ import annotations

from statistics import fmean
from typing import Any, Final, Literal, TypeAlias

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from fog_learning.data.splits.arrivals import arrival_counts
from fog_learning.job.sections import Arrivals
from fog_learning.protocols.offload.movement.planning import cheapest_plan
from fog_learning.protocols.offload.movement.problem import (
    Integers,
    MovementPlan,
    MovementProblem,
    build_plan,
    full_mesh,
    movement_problem,
)

LinkEnds: TypeAlias = NDArray[np.int64]
"""The (sender, receiver) of each directed link, with shape [L, 2]."""
Setting = Literal["A", "B", "C", "D"]
SETTINGS: Final[dict[Setting, str]] = {
    "A": "no movement: each node processes what arrives there",
    "B": "perfect information, no capacities",
    "C": "estimated, no capacities",
    "D": "estimated, with capacities",
}


class OffloadingFleet(Struct, frozen=True, kw_only=True):
    """The parameters of a fleet, which default to the paper's setup.

    `error_cost` and `link_cost` are our choices, because the paper leaves them open or contradicts itself.
    """

    data: str = "mnist"
    rows: int = 60_000
    """The number of training examples. Each node has an equal part of them, half of which arrives on average."""
    nodes: int = 10
    intervals: int = 100
    period: int = 10
    """The intervals between two aggregations. It is also the length of the window for estimates."""
    batch: int = 10
    lr: float = 0.01
    error_cost: float = 0.7
    """The cost of discarding a point, which the paper calls f."""
    link_cost: float = 0.1
    """The maximum cost of sending a point. The maximum cost of processing one is 1."""
    static_costs: bool = False
    """Whether costs are drawn once for each node and link, instead of again in each interval."""
    process_within_period: bool = False
    """Whether points must be processed before their period's aggregation, so that none is sent in its last interval."""

    @property
    def arrival_settings(self) -> Arrivals:
        """The paper's arrivals: a node gets between 0 and `rows` / (n T) new points in an interval, uniformly."""
        return Arrivals(self.intervals, "uniform", 0.5)  # on average, half of a node's examples arrive

    def arrivals(self, seed: int) -> Integers:
        """Return how many points arrive in each interval at each node, with shape [T, n]."""
        return np.stack(
            [arrival_counts(self.rows // self.nodes, self.arrival_settings, seed, slot) for slot in range(self.nodes)],
            axis=1,
        )

    def draw_problem(self, seed: int, links: LinkEnds | None = None, with_capacities: bool = False) -> MovementProblem:
        """Draw the arrivals and costs of one planning problem.

        `links` has shape [L, 2] and defaults to a full mesh. `with_capacities` adds the paper's capacities and changes
        nothing else.
        """
        ends = np.array(full_mesh(self.nodes)) if links is None else links
        rng = np.random.default_rng((seed, self.nodes))
        counts = self.arrivals(seed)
        cost_draws = 1 if self.static_costs else self.intervals
        compute = rng.uniform(0, 1, (cost_draws, self.nodes))
        transfer = np.broadcast_to(
            rng.uniform(0, self.link_cost, (cost_draws, len(ends))), (self.intervals, len(ends))
        ).copy()
        if self.process_within_period:
            transfer[self.period - 1 :: self.period] = np.inf
        max_capacity = 4.0 * counts.max()  # the paper's upper limit for a node
        compute_capacity: NDArray[np.float64] | float = np.inf
        transfer_capacity: NDArray[np.float64] | float = np.inf
        if with_capacities:
            compute_capacity = rng.uniform(0, max_capacity, (self.intervals, self.nodes))
            transfer_capacity = rng.uniform(0, max_capacity / self.nodes, (self.intervals, len(ends)))
        return movement_problem(
            counts,
            ends,
            compute_cost=np.broadcast_to(compute, (self.intervals, self.nodes)),
            transfer_cost=transfer,
            error_cost=self.error_cost,
            compute_capacity=compute_capacity,
            transfer_capacity=transfer_capacity,
        )

    def make_plan(self, setting: Setting, seed: int) -> tuple[MovementProblem, MovementPlan]:
        """Return a drawn problem and its plan under one of the paper's SETTINGS."""
        problem = self.draw_problem(seed, with_capacities=setting == "D")
        if setting == "A":
            return problem, plan_without_offloading(problem)
        if setting == "B":
            return problem, cheapest_plan(problem)
        return problem, plan_from_estimates(problem, self.period)


class PointCosts(Struct, frozen=True, kw_only=True):
    """The costs of a plan per point that arrived. Their sum is the paper's unit cost."""

    process: float
    transfer: float
    discard: float
    offloaded: float
    """The fraction of the points that are sent to another node."""
    discarded: float

    @property
    def unit(self) -> float:
        return self.process + self.transfer + self.discard

    @classmethod
    def from_plan(cls, plan: MovementPlan) -> PointCosts:
        points = int((plan.kept + plan.discarded).sum() + plan.moved.sum())
        costs = {"process": plan.process_cost, "transfer": plan.transfer_cost, "discard": plan.error_cost}
        shares = {"offloaded": float(plan.moved.sum()), "discarded": float(plan.discarded.sum())}
        return cls(**{name: value / points for name, value in (costs | shares).items()})


def mean_component(costs: list[PointCosts], component: str) -> float:
    return fmean(getattr(each, component) for each in costs)


def plan_without_offloading(problem: MovementProblem) -> MovementPlan:
    """Return the plan that processes each point where it arrives."""
    return build_plan(problem, np.zeros_like(problem.transfer_capacity), np.zeros_like(problem.arrivals))


def plan_from_estimates(problem: MovementProblem, window: int) -> MovementPlan:
    """Plan each window of intervals from the averages of the previous one. Nothing moves in the first window.

    Nodes send and discard the planned fractions of what actually arrives, as far as capacities allow.
    """
    offloaded = np.zeros_like(problem.transfer_capacity)
    discarded = np.zeros_like(problem.arrivals)
    for window_start in range(window, problem.intervals, window):
        plan = cheapest_plan(_averaged_problem(problem, slice(window_start - window, window_start)))
        for t in range(window_start, min(window_start + window, problem.intervals)):
            for node in range(problem.nodes):
                outgoing_links = np.flatnonzero(problem.senders == node)
                offset = t - window_start
                proportions = np.array(
                    [*plan.moved[offset, outgoing_links], plan.discarded[offset, node], plan.kept[offset, node]]
                )
                *sent, discarded_count, _kept = _apportion(proportions, problem.arrivals[t, node])
                discarded[t, node] = discarded_count
                offloaded[t, outgoing_links] = sent
    return _clip_to_capacity(problem, offloaded, discarded)


def _averaged_problem(problem: MovementProblem, past_window: slice) -> MovementProblem:
    """Return a problem as long as `past_window`, in which every interval has that window's averages."""

    def average(values: NDArray[Any]) -> NDArray[np.float64]:
        return np.asarray(values[past_window].mean(axis=0))

    return movement_problem(
        np.tile(np.rint(average(problem.arrivals)), (len(problem.arrivals[past_window]), 1)),
        np.stack([problem.senders, problem.receivers], axis=1),
        compute_cost=average(problem.compute_cost),
        transfer_cost=average(problem.transfer_cost),
        error_cost=average(problem.error_cost),
        compute_capacity=average(problem.compute_capacity),
        transfer_capacity=average(problem.transfer_capacity),
    )


def _apportion(proportions: Integers, total: int) -> Integers:
    """Split `total` into integers in the ratio of `proportions`. If these are all zero, the last gets everything."""
    if not proportions.any():
        proportions = np.eye(1, len(proportions), len(proportions) - 1, dtype=np.int64)[0]  # [0, …, 0, 1]
    running_totals = np.rint(np.cumsum(proportions) * (total / proportions.sum()))
    counts: Integers = np.diff(running_totals, prepend=0).astype(np.int64)
    return counts


def _clip_to_capacity(problem: MovementProblem, offloaded: Integers, discarded: Integers) -> MovementPlan:
    """Make a plan feasible, changing `offloaded` [T, L] and `discarded` [T, n] in place.

    What a link or receiver cannot take stays with the sender, and what a node cannot process is discarded. Points that
    are sent in interval t use the receiver's capacity of interval t + 1.
    """
    free_capacity = problem.compute_capacity.copy()
    for t, sent in enumerate(offloaded):
        np.minimum(sent, problem.transfer_capacity[t], out=sent)
        for node in np.unique(problem.receivers[sent > 0]):
            incoming_links = problem.receivers == node
            accepted_so_far = np.minimum(np.cumsum(sent[incoming_links]), free_capacity[t + 1, node])
            sent[incoming_links] = np.diff(accepted_so_far, prepend=0)
            free_capacity[t + 1, node] -= sent[incoming_links].sum()
        sent_by_node = np.bincount(problem.senders, sent, problem.nodes).astype(np.int64)
        remaining = problem.arrivals[t] - discarded[t] - sent_by_node
        discarded[t] += np.maximum(0, remaining - free_capacity[t])
    return build_plan(problem, offloaded, discarded)


# -- random graphs -------------------------------------------------------------------------


def random_graph(nodes: int, density: float, seed: int) -> LinkEnds:
    """Return a graph in which each link exists with probability `density`."""
    mesh = np.array(full_mesh(nodes))
    return mesh[np.random.default_rng((seed, nodes)).random(len(mesh)) < density]


def small_world(nodes: int, neighbours: int, rewire_probability: float, seed: int) -> LinkEnds:
    """Return a Watts-Strogatz graph.

    It starts as a ring with `neighbours` neighbours per node, and each link is rewired with `rewire_probability`.
    """
    rng = np.random.default_rng((seed, nodes))
    linked = np.zeros((nodes, nodes), bool)
    ring = [(node, (node + step) % nodes) for step in range(1, neighbours // 2 + 1) for node in range(nodes)]
    for one, other in ring:
        linked[one, other] = linked[other, one] = True
    for one, other in ring:
        candidates = np.flatnonzero(~linked[one] & (np.arange(nodes) != one))
        if len(candidates) and rng.random() < rewire_probability:
            linked[one, other] = linked[other, one] = False
            new_neighbour = rng.choice(candidates)
            linked[one, new_neighbour] = linked[new_neighbour, one] = True
    return np.argwhere(linked)


def hierarchy(costs: NDArray[np.float64], seed: int) -> LinkEnds:
    """Return a graph in which the cheapest third of the nodes each have two children. `costs` is by node."""
    cheapest_first = np.argsort(costs)
    parent_count = len(costs) // 3
    leaves = np.random.default_rng((seed, len(costs))).permutation(cheapest_first[parent_count:])[: 2 * parent_count]
    parent_to_leaf = np.stack([np.repeat(cheapest_first[:parent_count], 2), leaves], axis=1)
    return np.concatenate([parent_to_leaf, parent_to_leaf[:, ::-1]])
