"""The metrics of training, as other nodes report them."""

from __future__ import annotations

import math

from fog_learning.core.evaluation.class_counts import MAX_METRICS_PER_RESULT
from fog_learning.protocols.rounds.train_metrics import mean_metrics


def test_each_metric_is_the_mean_over_the_examples_of_the_nodes_that_report_it():
    updates = [(1, {"loss": 1.0, "train_a": 4.0}), (3, {"train_a": 8.0, "train_b": 2.0}), (0, {"train_c": 1.0})]
    assert mean_metrics(updates) == {"loss": 1.0, "train_a": 7.0, "train_b": 2.0}


def test_invalid_metric_names_and_values_are_left_out():
    hostile = {
        "loss": math.nan,
        "train_a": math.inf,
        "train_b": 1e300,
        "train_\x1b": 1.0,
        "train_c\n": 1.0,
        "train_" + "x" * 41: 1.0,
        "f1": 1.0,
    }
    assert mean_metrics([(5, hostile), (1, {"train_a": 2.0})]) == {"train_a": 2.0}


def test_a_flood_of_names_does_not_displace_those_of_the_other_nodes():
    flood = {f"train_a{index}": 1.0 for index in range(1000)}
    means = mean_metrics([(1000, flood), (1, {"train_z": 1.0}), (1, {"train_z": 3.0})])
    assert (len(means), means["train_z"]) == (MAX_METRICS_PER_RESULT, 2.0)
