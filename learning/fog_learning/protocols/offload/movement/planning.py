"""The cheapest plan."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import Final

import numpy as np

from fog_learning.protocols.offload.movement.duals import relaxation
from fog_learning.protocols.offload.movement.network import breakpoints_around, build_network, most_processed, spread_breakpoints
from fog_learning.protocols.offload.movement.problem import Integers, MovementPlan, MovementProblem, fits, plan_of
from fog_learning.protocols.offload.movement.solvers import FlowSolver, flow_solver
from fog_learning.protocols.offload.movement.theory import cheapest_ways

PIECES: Final = 16
"""Chords of the error cost in the first network."""
LINKS: Final = 24
"""Links per node in the first network."""
WIDTH: Final = 2
"""Points on each side of the expected load for which the second network is exact; doubled in each further one."""


def cheapest_plan(problem: MovementProblem, within: float = 0.0, solver: FlowSolver | None = None) -> MovementPlan:
    """The plan of least cost in whole points, exact but for rounding: 1e-12 of the largest cost, per point.

    within: for error: sqrt, stop as soon as the plan is proven to cost at most this fraction more than the best one, e.g. 1e-4. solver: by default
    the fastest that is installed. ConfigError if none is, or if points that may not be discarded do not fit.
    """
    if not problem.arrivals.any():
        return plan_of(problem, np.zeros_like(problem.transfer_capacity), np.zeros_like(problem.arrivals))
    if problem.error == "sqrt":
        return _by_refinement(problem, within, solver or flow_solver())
    plan = cheapest_ways(problem)
    if fits(problem, plan):
        return plan
    room = problem.room()
    network = build_network(problem, np.stack([np.zeros_like(room), room], axis=-1))
    return network.plan(problem, (solver or flow_solver())(network))


def _by_refinement(problem: MovementProblem, within: float, solver: FlowSolver) -> MovementPlan:
    """Networks with ever more exact costs around the loads that are best at the prices of the one before; the first prices come from a sample."""
    sample = _sample(problem)
    most = most_processed(sample)
    network = build_network(sample, spread_breakpoints(most, PIECES), rough=True)
    loads, _ = relaxation(sample, network, solver(network), most)
    most = most_processed(problem)
    for step in count():
        points, rough = breakpoints_around(most, loads, WIDTH << step), within > 0 and step < 2
        network = build_network(problem, points, rough)
        flows = solver(network)
        plan = network.plan(problem, flows)
        if not rough and _is_exact(problem, plan, points, most):
            return plan
        loads, bound = relaxation(problem, network, flows, most)
        if within and plan.cost - bound <= within * bound:
            return plan
    raise AssertionError("unreachable: in the end all costs are exact")


def _sample(problem: MovementProblem) -> MovementProblem:
    """The problem with at most about LINKS links per node, whose capacities are greater in turn."""
    fold = len(problem.senders) // (LINKS * problem.nodes)
    if fold < 2:
        return problem
    links = np.sort(np.random.default_rng(0).permutation(len(problem.senders))[::fold])
    return replace(
        problem,
        senders=problem.senders[links],
        receivers=problem.receivers[links],
        transfer_cost=problem.transfer_cost[:, links],
        transfer_capacity=problem.transfer_capacity[:, links] * fold,
    )


def _is_exact(problem: MovementProblem, plan: MovementPlan, points: Integers, most: Integers) -> bool:
    """Whether the network had the exact costs of one point more and of one less at each node."""
    processed = plan.processed - problem.carried_over()
    at, more, less = ((points == (processed + step)[..., None]).any(axis=-1) for step in (0, 1, -1))
    return bool((at & (more | (processed == most)) & (less | (processed == 0))).all())
