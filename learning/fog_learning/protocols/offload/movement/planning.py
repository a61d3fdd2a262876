"""Find the cheapest plan for which node processes which training data, by min-cost flow.

The problem is that of network-aware learning (Tu et al. 2020), and `problem.py` defines it.

The "error cost" prices lost accuracy. It is either `linear` in the discarded points, or proportional to (G+1)^(-1/2)
(`sqrt`). A flow network approximates that convex curve by chords between chosen loads, the breakpoints.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import Final

import numpy as np

from fog_learning.protocols.offload.movement.duals import lagrangian_relaxation
from fog_learning.protocols.offload.movement.network import (
    breakpoints_around,
    build_network,
    initial_breakpoints,
    max_processable,
)
from fog_learning.protocols.offload.movement.problem import (
    Integers,
    MovementPlan,
    MovementProblem,
    build_plan,
    fits_capacities,
)
from fog_learning.protocols.offload.movement.solvers import FlowSolver, flow_solver
from fog_learning.protocols.offload.movement.theory import cheapest_uncapacitated_plan

INITIAL_SEGMENTS: Final = 16
"""The number of chords that approximate the error cost in the first flow network."""
INITIAL_LINKS_PER_NODE: Final = 24
"""The number of links per node in the first flow network."""
INITIAL_EXACT_WIDTH: Final = 2
"""The second network is exact for this many points on each side of the expected load. Each later one doubles it."""


def cheapest_plan(problem: MovementProblem, within: float = 0.0, solver: FlowSolver | None = None) -> MovementPlan:
    """Return the cheapest plan in whole points. It is exact up to 1e-12 of the largest cost, per point.

    Args:
        within: With the `sqrt` error cost, stop as soon as the plan is proven to cost at most this fraction more than
            the best one, such as 1e-4.
        solver: The min-cost flow solver. The default is the fastest one installed.

    Raises:
        ConfigError: No solver is installed, or points that may not be discarded do not fit.
    """
    if not problem.arrivals.any():
        return build_plan(problem, np.zeros_like(problem.transfer_capacity), np.zeros_like(problem.arrivals))
    if problem.error == "sqrt":
        return _solve_by_refinement(problem, within, solver or flow_solver())
    plan = cheapest_uncapacitated_plan(problem)
    if fits_capacities(problem, plan):
        return plan
    capacity = problem.free_capacity()
    network = build_network(problem, np.stack([np.zeros_like(capacity), capacity], axis=-1))
    return network.plan_from_flows(problem, (solver or flow_solver())(network))


def _solve_by_refinement(problem: MovementProblem, within: float, solver: FlowSolver) -> MovementPlan:
    """Solve a series of networks that approximate the `sqrt` error cost ever more exactly.

    The dual prices of each solution give an estimate of the best loads, and the next network has the exact costs near
    those loads. The first estimate uses only a sample of the links. A `rough` network has coarsely rounded costs, and
    is faster to solve.
    """
    sample = _subsample_links(problem)
    max_loads = max_processable(sample)
    network = build_network(sample, initial_breakpoints(max_loads, INITIAL_SEGMENTS), rough=True)
    loads, _ = lagrangian_relaxation(sample, network, solver(network), max_loads)
    max_loads = max_processable(problem)
    for refinement in count():
        breakpoints = breakpoints_around(max_loads, loads, INITIAL_EXACT_WIDTH << refinement)
        rough = within > 0 and refinement < 2
        network = build_network(problem, breakpoints, rough)
        flows = solver(network)
        plan = network.plan_from_flows(problem, flows)
        if not rough and _is_exact(problem, plan, breakpoints, max_loads):
            return plan
        loads, lower_bound = lagrangian_relaxation(problem, network, flows, max_loads)
        if within and plan.cost - lower_bound <= within * lower_bound:
            return plan
    raise AssertionError("unreachable: in the end all costs are exact")


def _subsample_links(problem: MovementProblem) -> MovementProblem:
    """Return the problem with about INITIAL_LINKS_PER_NODE links per node, with larger capacities to make up for it."""
    stride = len(problem.senders) // (INITIAL_LINKS_PER_NODE * problem.nodes)
    if stride < 2:
        return problem
    links = np.sort(np.random.default_rng(0).permutation(len(problem.senders))[::stride])
    return replace(
        problem,
        senders=problem.senders[links],
        receivers=problem.receivers[links],
        transfer_cost=problem.transfer_cost[:, links],
        transfer_capacity=problem.transfer_capacity[:, links] * stride,
    )


def _is_exact(problem: MovementProblem, plan: MovementPlan, breakpoints: Integers, max_loads: Integers) -> bool:
    """Whether the network had the exact costs of one point more and of one less at each node."""
    processed = plan.processed - problem.carried_over()
    has_load, has_one_more, has_one_less = (
        (breakpoints == (processed + offset)[..., None]).any(axis=-1) for offset in (0, 1, -1)
    )
    return bool((has_load & (has_one_more | (processed == max_loads)) & (has_one_less | (processed == 0))).all())
