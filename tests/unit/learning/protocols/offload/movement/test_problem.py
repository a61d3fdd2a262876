"""What a problem accepts, what its plans cost, and what must be installed."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fog_common.errors import ConfigError
from fog_learning.protocols.offload.movement import solvers
from fog_learning.protocols.offload.movement.planning import cheapest_plan
from fog_learning.protocols.offload.movement.problem import build_plan, movement_problem

PAIR: dict[str, Any] = {
    "arrivals": [[4, 0], [2, 1]],
    "links": [(0, 1)],
    "compute_cost": [1.0, 0.25],
    "transfer_cost": 0.5,
    "error_cost": 2,
}


def test_the_plan_for_two_nodes_matches_a_hand_calculation() -> None:
    plan = cheapest_plan(movement_problem(**PAIR, transfer_capacity=3.9, deadline=True))
    assert plan.moved.tolist() == [[3], [0]]
    assert plan.processed.tolist() == [[1, 0], [2, 4], [0, 0]]
    assert (plan.process_cost, plan.transfer_cost, plan.error_cost) == (4.0, 1.5, 0.0)


def test_points_that_were_carried_over_use_capacity_and_count_for_the_error() -> None:
    only = {"arrivals": [[5]], "compute_cost": 1, "compute_capacity": 4}
    plan = cheapest_plan(movement_problem(**only, error_cost=2, carried=3))
    assert (plan.kept[0, 0], plan.discarded[0, 0], plan.processed[0, 0], plan.cost) == (1, 4, 4, 12.0)
    assert cheapest_plan(movement_problem(**only, error_cost=2, carried=6)).processed[0, 0] == 6
    # 12 (G+1)^(-1/2) falls by more than 1 for a second point, by less for a third
    assert [
        cheapest_plan(movement_problem(**only, error_cost=12, error="sqrt", carried=k)).processed[0, 0]
        for k in (0, 1, 3)
    ] == [2, 2, 3]


def test_a_plan_that_moves_nothing_has_the_expected_cost() -> None:
    problem = movement_problem(**PAIR, error="sqrt")
    plan = build_plan(problem, np.zeros((2, 1), np.int64), np.zeros((2, 2), np.int64))
    assert plan.process_cost == 6.25
    assert plan.error_cost == pytest.approx(2 * (5**-0.5 + 1 + 3**-0.5 + 2**-0.5 + 2))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"arrivals": [[1.5, 0]]}, "whole numbers"),
        ({"arrivals": [3, 4]}, "shape"),
        ({"arrivals": [[2**31, 1]]}, "sum"),
        ({"links": [(0, 2)]}, "numbered 0 to 1"),
        ({"links": [(0, 1), (0, 1)]}, "twice"),
        ({"compute_cost": [1, -1]}, "compute_cost: .* got -1"),
        ({"transfer_cost": float("nan")}, "transfer_cost: .* got nan"),
        ({"compute_capacity": [1, 2, 3]}, r"compute_capacity: .*\[3, 2\]"),
        ({"error": "cubic"}, "linear, sqrt"),
        ({"error": "sqrt", "error_cost": np.inf}, "finite"),
        ({"compute_cost": [np.inf, 1], "carried": [2, 0]}, "node 0"),
    ],
)
def test_invalid_problems_are_refused(change: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        movement_problem(**PAIR | change)


def test_a_missing_solver_is_replaced_or_named(monkeypatch: pytest.MonkeyPatch) -> None:
    installed = {"ortools", "scipy"}
    monkeypatch.setattr(solvers, "find_spec", lambda name: name if name in installed else None)
    assert solvers.flow_solver() is solvers.solve_with_ortools
    installed.remove("ortools")
    assert solvers.flow_solver() is solvers.solve_with_highs
    installed.remove("scipy")
    with pytest.raises(ConfigError, match=r"pip install 'foglearn\[planner\]'"):
        cheapest_plan(movement_problem([[3]], compute_cost=1, error_cost=2, compute_capacity=1))
