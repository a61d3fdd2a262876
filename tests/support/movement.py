"""Random problems and an independent solver, for tests of the planner of network-aware learning (Tu et al. 2020).

Points (training examples) arrive at node i in interval t. Each is processed there, sent over a link and processed by
the receiver in the next interval, or discarded. The planner minimises the cost of processing, of sending, and of the
model's error. With a factor f, that error cost is either `linear` (f for each discarded point) or `sqrt` (f / sqrt(G +
1) for a node that processes G points). `carried` points were sent before the first interval.
"""

from __future__ import annotations

import itertools

import numpy as np
from scipy.optimize import linprog

from fog_learning.protocols.offload.movement.problem import ErrorCost, MovementPlan, MovementProblem, movement_problem


def random_problem(seed: int, error: ErrorCost, limits: bool = True) -> MovementProblem:
    """Return a problem with up to 5 nodes and 4 intervals.

    With `limits`, it may also have capacities, nodes and links that are absent at times, points that must not be
    discarded, carried points and a deadline.
    """
    rng = np.random.default_rng(seed)
    nodes, intervals = int(rng.integers(1, 6)), int(rng.integers(1, 5))
    pairs = list(itertools.product(range(nodes), repeat=2))
    links = [pair for pair in pairs if rng.random() < 0.6]
    rng.shuffle(links)

    def absent(costs: np.ndarray, share: float) -> np.ndarray:
        return np.where(rng.random(costs.shape) < share * limits, np.inf, costs)

    errors = rng.uniform(0, 1.5, (intervals + 1, nodes)) * (1 if error == "linear" else rng.choice([1, 10, 100]))
    must_keep = rng.random(errors.shape) < 0.1 * limits
    compute = absent(rng.uniform(0, 1, (intervals + 1, nodes)), 0.1)
    return movement_problem(
        rng.integers(0, 12, (intervals, nodes)) * (rng.random((intervals, nodes)) < 0.8),
        links,
        compute_cost=compute,
        transfer_cost=absent(rng.uniform(0, 0.3, (intervals, len(links))), 0.1),
        error_cost=np.where(must_keep & (error == "linear"), np.inf, errors),
        compute_capacity=rng.uniform(0, 30, (intervals + 1, nodes)) if limits else np.inf,
        transfer_capacity=rng.uniform(0, 8, (intervals, len(links))) if limits else np.inf,
        error=error,
        carried=rng.integers(0, 4, nodes) * limits * np.isfinite(compute[0]),
        deadline=bool(limits and rng.random() < 0.2),
    )


def check_plan(problem: MovementProblem, plan: MovementPlan) -> None:
    """Assert that a plan uses each point exactly once, in whole numbers, keeps all capacities and has correct costs."""
    for points in (plan.kept, plan.moved, plan.discarded, plan.processed):
        assert points.dtype == np.int64 and (points >= 0).all()
    assert (plan.moved <= problem.transfer_capacity).all()
    for t, i in np.ndindex(*problem.compute_cost.shape):
        carried = problem.carried[i] if t == 0 else 0
        received = carried if t == 0 else plan.moved[t - 1, problem.receivers == i].sum()
        kept = plan.kept[t, i] if t < problem.intervals else 0
        assert plan.processed[t, i] == received + kept
        assert plan.processed[t, i] <= max(problem.compute_capacity[t, i], carried)
    for t, i in np.ndindex(*problem.arrivals.shape):
        sent = plan.moved[t, problem.senders == i].sum()
        assert plan.kept[t, i] + sent + plan.discarded[t, i] == problem.arrivals[t, i]
    with np.errstate(invalid="ignore"):
        assert np.isclose(plan.process_cost, np.nansum(problem.compute_cost * plan.processed))
        assert np.isclose(plan.transfer_cost, np.nansum(problem.transfer_cost * plan.moved))


def min_cost(problem: MovementProblem) -> float | None:
    """Return the least cost of the problem, or None if it is infeasible, by solving it as a linear program.

    The `sqrt` error cost is modelled exactly, by one variable for each further point that a node could process.
    """
    costs: list[float] = []
    upper_bounds: list[float] = []

    def variable(cost: float, limit: float) -> int:
        """Add a variable, and return its column. One with an infinite cost is fixed at 0."""
        costs.append(cost if np.isfinite(cost) else 0.0)
        upper_bounds.append(limit if np.isfinite(cost) else 0.0)
        return len(costs) - 1

    fixed_cost = 0.0
    constraints = []
    right_sides = []
    is_sqrt_error = problem.error == "sqrt"
    # Each equality constraint is a list of (variable, coefficient). Those of `processed` balance each node's load.
    processed: dict[tuple[int, int], list[tuple[int, float]]] = {}
    for t, i in np.ndindex(*problem.compute_cost.shape):
        f = problem.error_cost[t, i]
        compute_cost = problem.compute_cost[t, i]
        carried = int(problem.carried[i]) if t == 0 else 0
        capacity = max(0, int(problem.compute_capacity[t, i]) - carried)
        carried_cost = compute_cost * carried if carried else 0.0
        initial_error_cost = f / np.sqrt(carried + 1) if is_sqrt_error else 0.0
        fixed_cost += carried_cost + initial_error_cost
        if is_sqrt_error:
            units = range(carried, carried + min(capacity, int(problem.arrivals.sum())))
            processed[t, i] = [
                (variable(compute_cost + f / np.sqrt(g + 2) - f / np.sqrt(g + 1), 1), -1.0) for g in units
            ]
        else:
            processed[t, i] = [(variable(compute_cost, capacity), -1.0)]
    for t, i in np.ndindex(*problem.arrivals.shape):
        keep = variable(0, np.inf)
        processed[t, i].append((keep, 1.0))
        terms = [(keep, 1.0), (variable(0.0 if is_sqrt_error else problem.error_cost[t, i], np.inf), 1.0)]
        for link in np.flatnonzero(problem.senders == i):
            move = variable(problem.transfer_cost[t, link], float(problem.transfer_capacity[t, link]))
            terms.append((move, 1.0))
            processed[t + 1, int(problem.receivers[link])].append((move, 1.0))
        constraints.append(terms)
        right_sides.append(float(problem.arrivals[t, i]))
    constraints += processed.values()
    right_sides += [0.0] * len(processed)
    matrix = np.zeros((len(constraints), len(costs)))
    for number, terms in enumerate(constraints):
        for column, coefficient in terms:
            matrix[number, column] = coefficient
    options = {"dual_feasibility_tolerance": 1e-10, "primal_feasibility_tolerance": 1e-10}
    solution = linprog(
        costs,
        A_eq=matrix,
        b_eq=right_sides,
        bounds=[(0, limit) for limit in upper_bounds],
        method="highs",
        options=options,
    )
    return fixed_cost + solution.fun if solution.status == 0 else None
