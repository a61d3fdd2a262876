"""`contributions`: how the values are computed, and how they reach the status and the CSV file."""

import csv
from itertools import pairwise, permutations
from random import Random
from statistics import fmean

import pytest

import foglearn
from fog_common.errors import ConfigError
from fog_common.runtime.machine import RoundRecord
from fog_coordinator.state.jobs.history import RoundHistory
from fog_lab.papers.fog import contributions
from fog_learning.strategies.shapley import exact_shapley, leave_one_out, sampled_shapley
from fog_learning.validation.job_reader import job_from
from fog_sim.local import run_local
from fogctl.show.contributions import contribution_csv, contribution_lines

PLAIN = {"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp", "hidden": [8]}, "train": {"rounds": 3}}
JOB = PLAIN | {"contributions": "shapley"}
CLUSTERS = {"method": {"name": "fog"}, "topology": {"layers": [{"size": 2}]}}


def test_shapley_values_are_the_mean_gains_over_all_orders():
    def utility(some):
        return sum(some) ** 0.5 + 3 * ({1, 2} <= set(some))

    orders = list(permutations(range(5)))
    expected = [
        fmean(utility(order[: order.index(i) + 1]) - utility(order[: order.index(i)]) for order in orders)
        for i in range(5)
    ]
    assert exact_shapley(utility, 5) == pytest.approx(expected)
    assert sampled_shapley(utility, 5, 2000, Random(0)) == pytest.approx(expected, abs=0.05)
    assert sum(sampled_shapley(utility, 5, 2, Random(0))) == pytest.approx(sum(expected))
    assert leave_one_out(sum, 3) == [0, 1, 2]


def test_wrong_labels_lower_a_nodes_value():
    values = contributions.reported_gains(contributions.SAMPLED, 5, seed=0)
    assert contributions.rank_correlation(values, range(8, 0, -1)) >= 0.9


def test_among_unlike_nodes_shapley_rewards_unchanged_weights_and_leave_one_out_does_not():
    shapley, left_out = (
        contributions.percent_shares(
            contributions.reported_gains(way, 2, seed=0, last_node=contributions.UNCHANGED, partition="shards")
        )
        for way in (contributions.SAMPLED, contributions.LEAVE_ONE_OUT)
    )
    assert shapley[-1] > max(fmean(shapley[:-1]), 10)
    assert left_out[-1] == min(left_out) < 0


@pytest.mark.parametrize(
    "sections",
    [
        {},
        {"aggregation": "median"},
        {"participation": {"count": 3}},
        {"compression": {"up": {"topk": 0.1}}},
        {"method": {"name": "fog"}},
        CLUSTERS,
    ],
)
def test_the_gains_add_up_to_the_fall_of_the_loss(sections):
    status = foglearn.simulate(JOB | sections, nodes=4).status
    for before, after in pairwise(status.history):
        assert sum(gain for _, gain in after.gains) == pytest.approx(
            before.numbers["rated_loss"] - after.numbers["rated_loss"], abs=1e-5
        )
    rows = list(csv.DictReader(contribution_csv(status.contributions)))
    assert sum(float(row["gain"]) for row in rows) == pytest.approx(
        sum(gain for each in status.history for _, gain in each.gains)
    )
    assert len(rows) == 4 and all(int(row["sent_bytes"]) > 0 < float(row["joules"]) for row in rows)
    assert contribution_lines(status.contributions)[-1].startswith("~") == (sections is CLUSTERS)


def test_valuing_by_another_metric_every_second_round_does_not_change_the_model():
    plain, valued = (
        run_local(job_from(PLAIN | each), 3) for each in ({}, {"contributions": {"metric": "accuracy", "every": 2}})
    )
    assert all(plain.weights[name].allclose(valued.weights[name], atol=1e-6) for name in plain.weights)
    _, second, third = (record.numbers for record in valued.history)
    assert "gain/0" not in second and sum(third[f"gain/{slot}"] for slot in range(3)) == pytest.approx(
        third["accuracy"] - second["accuracy"]
    )


@pytest.mark.parametrize(
    "sections", [{"nodes": {"count": 1}}, {"nodes": {"count": 2}, "privacy": {"dp": {"epsilon": 8}}}]
)
def test_a_single_node_and_private_rows_are_valued(sections):
    assert [each.rounds for each in foglearn.simulate(JOB | sections).status.contributions.nodes] == [3] * sections[
        "nodes"
    ]["count"]


LEARNER = """
import foglearn, numpy as np

class Mine(foglearn.Learner):
    def num_examples(self): return 10
    def initial_weights(self): return {"w": np.zeros(1)}
    def train(self, weights, round): return {"w": weights["w"] + (3.0, -1.0)[self.context.slot]}, {}
    def evaluate(self, weights): return 5, {"height": float(weights["w"][0])}
"""


def test_a_learner_is_valued_by_its_first_metric(tmp_path):
    (tmp_path / "mine.py").write_text(LEARNER)
    learner = {"import": "mine:Mine", "project": str(tmp_path), "metrics": {"height": "max"}}
    spec = {
        "name": "a",
        "method": {"name": "fedavg"},
        "learner": learner,
        "train": {"rounds": 2},
        "contributions": "shapley",
    }
    assert [(each.node, each.gain) for each in foglearn.simulate(spec, nodes=2).status.contributions.nodes] == [
        ("node-1", 5.0),
        ("node-2", -3.0),
    ]


def test_a_round_that_is_closed_again_counts_once():
    history = RoundHistory("a")
    history.add(
        0.0,
        tuple(RoundRecord(number, 0.0, numbers={"gain/0": gain}) for number, gain in ((1, 1.0), (2, 2.0), (2, 4.0))),
    )
    assert history.gains == {0: (5.0, 2, 0)}
    history.truncate_after(1)
    assert history.gains == {0: (1.0, 1, 0)}


@pytest.mark.parametrize(
    ("sections", "text"),
    [
        ({"privacy": {"secure_aggregation": True}}, "which the sum hides"),
        ({"privacy": {"dp": {"epsilon": 3, "unit": "node"}}}, "would get no noise"),
        ({"evaluation": {"where": "federated"}}, "the root must evaluate"),
        ({"method": {"name": "gossip"}}, "only the roots of fedavg and fog"),
        ({"nodes": {"count": 401}}, "at most 400 nodes"),
        ({"contributions": {"metric": "acuracy"}}, "did you mean 'accuracy'"),
    ],
)
def test_contributions_are_refused_with_incompatible_settings(sections, text):
    with pytest.raises(ConfigError, match=text):
        job_from(JOB | sections)
