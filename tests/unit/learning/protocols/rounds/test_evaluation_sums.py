"""Tests that partial evaluations are pooled into the evaluation of all rows."""

from __future__ import annotations

import math
from statistics import fmean, pvariance

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_learning.core.evaluation.evaluation_sums import (
    evaluation_metrics,
    federated_metrics,
    pool_partial_results,
    regression_partial_result,
)

Rows = list[tuple[float, float]]
"""(output, target)."""


def part(rows: Rows) -> dict[str, float]:
    error, targets = fmean((output - target) ** 2 for output, target in rows), [target for _, target in rows]
    return {
        **regression_partial_result([error], [fmean(targets)], [pvariance(targets)]),
        "loss": error,
        "examples": float(len(rows)),
    }


@given(
    st.lists(
        st.lists(st.tuples(st.floats(-10, 10), st.floats(-10, 10)), min_size=1, max_size=5), min_size=1, max_size=5
    ),
    st.sampled_from([0, 1e6]),
)
def test_pooled_evaluations_equal_the_evaluation_of_all_rows(nodes: list[Rows], offset: float):
    moved = [[(output + offset, target + offset) for output, target in rows] for rows in nodes]
    every = [row for rows in moved for row in rows]
    evaluation, expected = (
        evaluation_metrics(pool_partial_results([*map(part, moved), {"examples": 0.0}])),
        evaluation_metrics(part(every)),
    )
    assert evaluation.keys() - {"r2"} == {"rmse", "rated_loss", "baseline/rmse/mean/0"}
    assert evaluation["rmse"] == pytest.approx(expected["rmse"], rel=1e-9)
    spread = pvariance([target for _, target in every])
    if spread > 1e-3:
        assert evaluation["r2"] == pytest.approx(
            1 - fmean((output - target) ** 2 for output, target in every) / spread, rel=1e-6, abs=1e-6
        )


def test_accuracy_counts_by_examples():
    parts = [{"accuracy": 1.0, "loss": 0.5, "examples": 30.0}, {"accuracy": 0.0, "loss": 2.5, "examples": 10.0}]
    assert evaluation_metrics(pool_partial_results(parts)) == {"accuracy": 0.75, "rated_loss": 1.0}


def test_without_rows_there_are_no_metrics():
    assert evaluation_metrics(pool_partial_results([{"examples": 0.0}, {}])) == {}


def test_r2_of_several_targets_is_their_mean_and_leaves_out_those_that_do_not_vary():
    numbers = evaluation_metrics(
        {**regression_partial_result([1.0, 1.0, 4.0], [0.0, 0.0, 7.0], [2.0, 4.0, 1e-31]), "examples": 3.0}
    )
    assert numbers == pytest.approx(
        {"rmse": math.sqrt(2), "r2": (0.5 + 0.75) / 2, "baseline/rmse/mean/0": math.sqrt(2)}
    )
    assert "r2" not in evaluation_metrics({**regression_partial_result([1.0], [7.0], [0.0]), "examples": 3.0})


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_a_non_finite_loss_of_one_node_makes_the_pooled_loss_nan(value: float):
    numbers = pool_partial_results(
        [{"loss": value, "accuracy": 0.5, "examples": 3.0}, {"loss": -value, "accuracy": 0.5, "examples": 3.0}]
    )
    assert math.isnan(numbers["loss"]) and numbers["accuracy"] == 0.5


def test_each_slot_of_a_regression_has_its_own_rmse_unless_its_part_is_impossible():
    parts = {
        slot: {"examples": 5.0, **regression_partial_result([error], [0.0], [1.0])}
        for slot, error in enumerate((4.0, 9.0, -1.0))
    }
    assert {name: value for name, value in federated_metrics(parts).items() if "/" in name} == {
        "baseline/rmse/mean/0": 1.0,
        "own/0": 2.0,
        "own/1": 3.0,
        "own/examples/0": 5.0,
        "own/examples/1": 5.0,
        "report/examples": 10.0,
    }


def test_an_incomplete_partial_result_is_dropped_even_if_it_is_the_only_one():
    assert federated_metrics({0: {"examples": 5.0, "error/0": 1.0}}) == {}
