"""Experiments of the network-aware paper on digits: plans, graphs, trainings by whole numbers, reports. The real ones
need MNIST: `fogctl paper run`.
"""

from __future__ import annotations

from statistics import fmean

import numpy as np
import pytest
from msgspec.structs import replace

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.network_aware import fig5, fig6, fig7, fig8, scale, table2, table3, theorems
from fog_lab.papers.network_aware.fleet import (
    SETTINGS,
    OffloadingFleet,
    PointCosts,
    Setting,
    hierarchy,
    random_graph,
    small_world,
)
from fog_lab.papers.network_aware.learning import PlannedTraining, train_and_evaluate
from fog_lab.papers.network_aware.solvers import run_in_subprocess
from fog_learning.protocols.offload.movement.problem import fits_capacities

TINY = OffloadingFleet(data="digits", rows=1200, nodes=4, intervals=8, period=4, lr=0.1)
QUICK = ExperimentSettings(quick=True, seeds=1, env={})


@pytest.mark.parametrize("setting", SETTINGS)
def test_each_data_point_is_either_kept_moved_or_discarded(setting: Setting):
    fleet = replace(TINY, rows=6000, nodes=6, intervals=20)
    problem, plan = fleet.make_plan(setting, 1)
    sent = np.stack([plan.moved[:, problem.senders == node].sum(axis=1) for node in range(6)], axis=1)
    assert (plan.kept + sent + plan.discarded == problem.arrivals).all()
    assert min(plan.kept.min(), plan.moved.min(), plan.discarded.min()) >= 0
    assert plan.processed.sum() == problem.arrivals.sum() - plan.discarded.sum()
    assert fits_capacities(problem, plan)
    assert (plan.moved.sum() > 0) == (setting != "A")


def test_estimates_lower_the_cost_only_if_costs_are_static():
    fleet = OffloadingFleet(rows=6000, nodes=6, intervals=40)
    for lasting in (False, True):
        moving = replace(fleet, static_costs=lasting)
        a, b, c = (
            fmean(PointCosts.from_plan(moving.make_plan(setting, seed)[1]).unit for seed in range(10))
            for setting in ("A", "B", "C")
        )
        assert b < min(a, c)
        assert (c < 0.7 * a) == lasting


def test_adding_capacities_leaves_arrivals_and_costs_unchanged():
    free, limited = (TINY.draw_problem(3, with_capacities=limited) for limited in (False, True))
    assert (free.arrivals == limited.arrivals).all() and (free.compute_cost == limited.compute_cost).all()
    assert (
        free.transfer_cost == limited.transfer_cost
    ).all() and limited.compute_capacity.max() <= 4 * free.arrivals.max()


def test_nothing_is_sent_in_the_last_interval_of_a_closed_period():
    problem, plan = replace(TINY, process_within_period=True).make_plan("B", 0)
    assert not plan.moved[3::4].any() and plan.moved.any() and not plan.processed[problem.intervals].any()


def test_generated_graphs_are_symmetric_and_have_the_expected_links():
    for links in (small_world(20, 4, 0.2, 1), hierarchy(np.arange(12.0), 1)):
        pairs = {(int(one), int(other)) for one, other in links}
        assert len(pairs) == len(links) and all((other, one) in pairs and one != other for one, other in pairs)
    assert len(small_world(20, 4, 0.2, 1)) == 20 * 4
    assert np.bincount(hierarchy(np.arange(12.0), 1)[:, 0]).tolist() == [2] * 4 + [1] * 8
    assert not len(random_graph(9, 0, 1)) and len(random_graph(9, 1, 1)) == 72


def test_training_processes_the_rows_of_the_plan(monkeypatch: pytest.MonkeyPatch):
    problem, plan = TINY.make_plan("D", 0)
    assert plan.discarded.any() and plan.moved[-1].any()
    training, processed = PlannedTraining(TINY, "MLP", 0, problem, plan), np.zeros_like(plan.processed)
    run = training._backend.run

    def counted(op: str, task: str, inputs, numbers):  # type: ignore[no-untyped-def]
        result = run(op, task, inputs, numbers)
        if op == "train_interval":
            processed[numbers["interval"] - 1, numbers["slot"]] = result[1]["examples"] - numbers.get("examples", 0)
        return result

    monkeypatch.setattr(training._backend, "run", counted)
    training.run()
    assert (processed == plan.processed).all()


def test_a_plan_of_other_arrivals_is_refused():
    with pytest.raises(ValueError, match="arrive"):
        PlannedTraining(TINY, "MLP", 0, *TINY.make_plan("A", 1))


def test_one_node_that_processes_everything_learns_most():
    problem, plan = TINY.make_plan("A", 0)
    gathered = table2.centralised_plan(problem)
    assert gathered.processed[:, 1:].sum() == 0 and gathered.processed.sum() == problem.arrivals.sum()
    assert (
        train_and_evaluate(TINY, "MLP", 0, problem, gathered) > train_and_evaluate(TINY, "MLP", 0, problem, plan) + 0.02
    )


def test_each_experiment_reports_its_rows_findings_and_plots():
    two = table2.run(QUICK, TINY, ("MLP",), 1)
    assert {row.column for row in two.rows} == {"centralised, 1 pass", "federated, 1 pass", "network-aware, 1 pass"}
    three = table3.run(QUICK, TINY, ("MLP",))
    assert len([row for row in three.rows if row.unit == "accuracy"]) == 8 and len(three.tables) == 2
    five, six = fig5.run(QUICK, TINY, (4, 6)), fig6.run(QUICK, TINY, (2, 20))
    seven = fig7.run(QUICK, TINY, (0, 0.2, 0.5, 1))
    eight = fig8.run(QUICK, replace(TINY, data="mnist", nodes=9))
    for outcome in (five, six, seven, eight):
        assert outcome.findings and all(each.startswith(("holds", "DOES NOT HOLD")) for each in outcome.findings)
    assert [len(each.plots) for each in (five, six, seven, eight)] == [2, 1, 1, 0]


def test_theorems_hold():
    assert not [each for each in theorems.run(QUICK).findings if each.startswith("DOES NOT HOLD")]


@pytest.mark.slow
def test_solvers_agree_and_a_solver_that_times_out_is_reported():
    outcome = scale.run(QUICK, nodes=(4,), intervals=(5,), limit_s=60)
    costs = [
        row.extra_json["cost"] for row in outcome.rows if row.row.startswith("4") and row.column.endswith("linear")
    ]
    assert len(costs) == 3 and max(costs) - min(costs) < 1e-6 * max(costs)
    assert "more than 1 s" in str(
        run_in_subprocess("planned", "sqrt", 60, 100, 0, "highs", limit_s=1)
    )  # needs over 15 s
