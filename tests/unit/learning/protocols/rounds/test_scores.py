"""The threshold of an anomaly job, from the histograms of the nodes' scores."""

from __future__ import annotations

import math
import random

import pytest

from fog_common.wire.types import MAX_ITEMS
from fog_learning.core.evaluation.anomaly_scores import scores_partial_result, upper_edge, with_threshold
from fog_learning.core.evaluation.evaluation_sums import federated_metrics, sanitise_evaluation


def part(scores: list[float]) -> dict[str, float]:
    return {**scores_partial_result(scores), "loss": 1.0, "examples": float(len(scores))}


def threshold(*parts: dict[str, float], share: float = 0.01) -> float | None:
    numbers = with_threshold(federated_metrics(dict(enumerate(parts))), share)
    assert not any(name.startswith("scores/") for name in numbers)
    return numbers.get("threshold")


@pytest.mark.parametrize("share", [0.001, 0.01, 0.29, 0.5])
def test_the_threshold_lies_just_above_the_quantile_of_all_nodes_scores(share: float):
    rng = random.Random(0)
    nodes = [[rng.lognormvariate(centre, 1) for _ in range(count)] for centre, count in ((-3, 1500), (0, 400), (2, 99))]
    exact = sorted((score for node in nodes for score in node), reverse=True)[round(share * 2000) - 1]
    assert exact <= threshold(*map(part, nodes), share=share) < exact * upper_edge(1)


def test_too_few_examples_give_the_highest_score():
    assert threshold(part([0.0, 1.0, 4.0])) == 4.0


def test_non_finite_scores_give_no_threshold():
    assert threshold(part([1.0, math.nan])) is threshold(part([math.inf])) is threshold({"examples": 0.0}) is None


def test_any_scores_fit_into_a_message():
    assert len(part([2 ** (step / 20) for step in range(-2000, 2000)])) <= MAX_ITEMS


@pytest.mark.parametrize(
    "change",
    [
        {"scores/0": 1e9},
        {"scores/0": math.nan},
        {"scores/0": 3.0, "scores/16": -1.0},
        {"scores/0": 1.0, "scores/x": 1.0},
        {"mean_score": -1.0},
    ],
)
def test_an_impossible_histogram_is_left_out(change: dict[str, float]):
    honest = part([1.0, 1.0])
    assert sanitise_evaluation(honest) == honest and sanitise_evaluation(honest | change) == {}
    assert threshold(part([0.25]), honest | change) == 0.25
