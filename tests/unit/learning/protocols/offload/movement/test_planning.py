"""Tests that plans are optimal, against a linear program from the paper's formulas, the full flow network and changed
capacities.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fog_common.errors import ConfigError
from fog_learning.protocols.offload.movement import solvers
from fog_learning.protocols.offload.movement.network import FlowNetwork, build_network, max_processable
from fog_learning.protocols.offload.movement.planning import cheapest_plan
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem, full_mesh, movement_problem
from fog_learning.protocols.offload.movement.theory import cheapest_uncapacitated_plan
from support.movement import check_plan, min_cost, random_problem

SOLVERS = [solvers.solve_with_ortools, solvers.solve_with_highs]


def all_points(problem: MovementProblem) -> np.ndarray:
    """Breakpoints at every number of points."""
    limits = max_processable(problem)
    return np.minimum(np.arange(limits.max() + 1), limits[..., None])


def flows_from_plan(network: FlowNetwork, problem: MovementProblem, plan: MovementPlan) -> np.ndarray:
    """Convert a plan into the flows of all arcs."""
    arc_nodes = network.tails[network.first_process_arc :] - problem.arrivals.size
    load = (plan.processed - problem.carried_over()).ravel()[arc_nodes]
    process = np.clip(load - network.segment_starts, 0, network.capacities[network.first_process_arc :])
    return np.concatenate(
        [
            plan.kept.ravel()[network.tails[: network.first_move_arc]],
            plan.moved[network.moves],
            plan.discarded[network.discards],
            process,
        ]
    )


def steps(problem: MovementProblem, plan: MovementPlan) -> int:
    """Cost of the plan in the solver's integer units, less what no plan can change."""
    network = build_network(problem, all_points(problem))
    return sum(
        int(flow) * int(cost)
        for flow, cost in zip(flows_from_plan(network, problem, plan), network.costs / network.cost_unit, strict=True)
    )


@pytest.mark.slow
def test_no_plan_costs_less_with_a_linear_error_cost() -> None:
    planned = 0
    for seed in range(250):
        problem = random_problem(seed, "linear")
        least = min_cost(problem)
        for solver in SOLVERS:
            if least is None:
                with pytest.raises(ConfigError, match="discarded"):
                    cheapest_plan(problem, solver=solver)
                continue
            plan = cheapest_plan(problem, solver=solver)
            check_plan(problem, plan)
            assert plan.cost == pytest.approx(least, rel=1e-9, abs=1e-12)
        planned += least is not None
    assert 200 <= planned < 250


@pytest.mark.thorough
def test_no_plan_costs_less_with_a_convex_error_cost() -> None:
    for seed in range(200):
        problem = random_problem(seed, "sqrt")
        network = build_network(problem, all_points(problem))
        best = steps(problem, network.plan_from_flows(problem, solvers.solve_with_ortools(network)))
        plan = cheapest_plan(problem, solver=solvers.solve_with_ortools)
        check_plan(problem, plan)
        assert steps(problem, plan) == best
        assert plan.cost == pytest.approx(min_cost(problem), rel=1e-9)
        if seed % 4 == 0:
            assert steps(problem, cheapest_plan(problem, solver=solvers.solve_with_highs)) == best


@pytest.mark.parametrize("seed", range(4))
def test_long_curves_are_refined_until_the_plan_is_optimal_or_close_enough(seed: int) -> None:
    rng = np.random.default_rng(seed)
    links = full_mesh(6)
    problem = movement_problem(
        rng.integers(0, 400, (8, 6)),
        links,
        compute_cost=rng.uniform(0, 1, (9, 6)),
        transfer_cost=rng.uniform(0, 0.1, (8, len(links))),
        error_cost=700,
        compute_capacity=rng.uniform(0, 1600, (9, 6)),
        transfer_capacity=rng.uniform(0, 200, (8, len(links))),
        error="sqrt",
    )
    network = build_network(problem, all_points(problem))
    best = network.plan_from_flows(problem, solvers.solve_with_ortools(network))
    counted: list[int] = []

    def counting(network: object) -> np.ndarray:
        counted.append(1)
        return solvers.solve_with_ortools(network)

    plan = cheapest_plan(problem, solver=counting)
    check_plan(problem, plan)
    assert steps(problem, plan) == steps(problem, best)
    exact = len(counted)
    rough = cheapest_plan(problem, within=1e-3, solver=counting)
    check_plan(problem, rough)
    assert best.cost <= rough.cost <= best.cost * 1.001
    assert len(counted) - exact < exact


@pytest.mark.thorough
@pytest.mark.parametrize(("rough", "tied", "most"), [(2.0**-7, 6, 2), (2.0, 0, 3)])
def test_arcs_are_solved_again_if_the_first_prices_were_too_rough(
    rough: float, tied: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fog_learning.protocols.offload.movement.network.ROUGH_COST_RESOLUTION", rough)
    monkeypatch.setattr(solvers, "TIE_MARGIN_UNITS", tied)
    solve, calls, rounds = solvers._push_relabel, [0], set()

    def counted(*arguments: Any) -> np.ndarray:
        calls[0] += 1
        return solve(*arguments)

    monkeypatch.setattr(solvers, "_push_relabel", counted)
    for seed in range(60):
        problem = random_problem(seed, "linear")
        if (least := min_cost(problem)) is not None:
            calls[0] = 0
            assert cheapest_plan(problem).cost == pytest.approx(least, rel=1e-9, abs=1e-12)
            rounds.add(calls[0])
    assert max(rounds) == most


@pytest.mark.thorough
def test_without_capacities_each_point_takes_its_cheapest_option() -> None:
    for seed in range(200):
        problem = random_problem(seed, "linear", limits=False)
        plan = cheapest_uncapacitated_plan(problem)
        check_plan(problem, plan)
        network = build_network(problem, all_points(problem))
        assert plan.cost == pytest.approx(
            network.plan_from_flows(problem, solvers.solve_with_ortools(network)).cost, rel=1e-9
        )
