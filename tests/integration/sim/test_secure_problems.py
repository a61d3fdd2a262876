"""What the operator learns about a job with secure aggregation: nodes that dominate the sum, clipped changes, and
hidden metrics.
"""

import pytest
from msgspec.structs import replace

from fog_common.wire.api.requests import FetchResult, ReadJob
from fog_common.wire.data.inputs import ExampleSummary
from fog_sim.costs import nominal_costs
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.privacy import PrivacyOracle
from fogctl.show.watch import problem_lines

STAR = chaos.JOB | chaos.SECURE_AGGREGATION | {"train": {"rounds": 3}, "data": {"scale": "none"}}
TREE = STAR | {"method": {"name": "fog", "mode": "vertical"}, "topology": {"layers": [{"size": 3}]}}


def finished_status(job, rows, limits=None, evaluators=None, reports_rows=True):
    """rows: by slot. limits: node -> its `max_row_share`. evaluators: the slots that hold rows out; None: all."""

    class Backend(PrivacyOracle):
        examples = ExampleSummary((1,), rows=dict(enumerate(rows))) if reports_rows else None

        def _require(self, holds, violation):
            """The oracle knows other numbers of rows."""

        def run(self, op, task, inputs, params):
            outputs, measured = super().run(op, task, inputs, params)
            if op == "evaluate_local" and evaluators is not None and params["slot"] not in evaluators:
                return {}, {}
            return outputs, (measured | {"examples": float(rows[params["slot"]])} if op == "train" else measured)

    world = Simulation(
        len(rows),
        replace(chaos.SECURE_SUM_FLEET, spread=0.0),
        lambda job, slots, size: (Backend(job, slots, size), nominal_costs(job, 256)),
    )
    for name, limit in (limits or {}).items():
        world.nodes[name].profile = replace(world.nodes[name].profile, max_row_share=limit)
    world.run(world.submit(job), 600.0)
    status = world.coordinator.ask(ReadJob("chaos"))
    return world.coordinator.ask(FetchResult("chaos")).status if status.state == "finished" else status


@pytest.mark.parametrize(
    ("job", "rows", "named"),
    [
        (STAR, [100, 110, 120], None),
        (STAR, [100, 900, 100, 100], "node-2 (75%);"),
        (STAR, [200, 200, 200, 200, 200, 800], "node-6 (44%);"),
        (TREE, [200, 200, 200, 200, 200, 800], "node-6 (67%);"),
        (STAR | {"participation": {"count": 3}}, [200, 200, 200, 200, 200, 400], "node-6 (50%);"),
    ],
)
def test_a_node_that_dominates_its_groups_sum_is_named(job, rows, named):
    status = finished_status(job, rows)
    assert status.state == "finished"
    assert [f"its group's rows: {named} add nodes" in line for line in problem_lines(status)] == (
        [True] if named else []
    )


@pytest.mark.parametrize("job", [STAR, TREE], ids=["star", "tree"])
def test_a_policy_refuses_too_large_a_share_of_rows_before_training(job):
    status = finished_status(job, [100, 100, 100, 100, 100, 900], {"node-1": 0.5, "node-6": 0.5})
    (problem,) = status.problems
    assert status.refused and not status.history
    assert problem.startswith("node-6: a sum could have") and "max_row_share allows 50%; add nodes" in problem


@pytest.mark.parametrize("job", [STAR, TREE | {"topology": {"layers": [{"size": 4}]}}], ids=["star", "tree"])
def test_the_node_enforces_its_limit_where_the_coordinator_knows_no_rows(job):
    status = finished_status(job, [100, 100, 100, 900], {"node-4": 0.5}, reports_rows=False)
    assert status.state == "finished" and [record.examples for record in status.history] == [300] * 3
    assert "node-4 contributed nothing" in status.line and "max_row_share allows 50%" in status.line


def test_a_job_fails_with_the_reason_if_it_needs_the_node_that_refuses():
    status = finished_status(STAR, [100, 100, 900], {"node-3": 0.5}, reports_rows=False)
    assert status.state == "failed" and "max_row_share allows 50%" in status.line


def test_clipped_changes_are_reported_and_add_up_over_clusters():
    tight = {"privacy": {"secure_aggregation": {"bound": 1e-6}}}
    star, tree = (finished_status(job | tight, [100] * 6) for job in (STAR, TREE))
    for status in (star, tree):
        (line,) = problem_lines(status)
        total = sum(record.numbers["train_cut_values"] for record in status.history)
        assert (
            f"{total:.0f} changes of weights in 3 of 3 rounds were cut to 1e-06" in line and "raise the bound" in line
        )
    assert tree.history[0].numbers["train_cut_values"] == pytest.approx(
        star.history[0].numbers["train_cut_values"], rel=0.02
    )


@pytest.mark.parametrize(("job", "is_hidden"), [(STAR, False), (TREE, True)], ids=["star", "tree"])
def test_a_metric_that_secure_aggregation_hides_in_every_round_is_reported(job, is_hidden):
    status = finished_status(job | chaos.FEDERATED_EVALUATION, [100] * 6, evaluators={0, 1, 4, 5})
    assert (
        ("accuracy" not in status.metrics) == ("no round has a value of accuracy" in str(status.problems)) == is_hidden
    )
