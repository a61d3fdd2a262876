"""The drift detector, and its test against scipy's."""

import numpy as np
import pytest
from scipy import stats

from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_learning.serving.drift_statistics import DriftDetector, compare_histograms, features_of


@pytest.mark.parametrize("bins", [2, 3, 10, 11, 400])
def test_the_histogram_comparison_equals_the_chi_squared_test_of_scipy(bins):
    random = np.random.default_rng(bins)
    table = np.array([random.poisson(200, bins), random.poisson(np.linspace(45, 60, bins))])
    p, distance = compare_histograms(*table)
    assert p == pytest.approx(stats.chi2_contingency(table, correction=False).pvalue)
    assert distance == pytest.approx(np.abs(table[0] / table[0].sum() - table[1] / table[1].sum()).sum() / 2)


def window(random, **changed):
    default = {
        "noise": random.normal(size=500),
        "constant": np.ones(500),
        "flag": 1.0 * (random.random(500) < 0.05),
        "class": random.integers(1000, size=500),
    }
    return default | changed


def test_windows_from_one_distribution_raise_no_alarm():
    random, detector = np.random.default_rng(0), DriftDetector(500, 4)
    assert (
        sum(sum(detector.add(window(random))) for _ in range(204)) <= 2
        and detector.record.drift_state.state == "steady"
    )


@pytest.mark.parametrize(
    ("name", "value"), [("noise", np.nan), ("constant", 0.0), ("constant", 2.0), ("flag", 1.0), ("class", 1200)]
)
def test_three_windows_in_a_row_begin_an_alarm_and_end_it(name, value):
    random, detector, states = np.random.default_rng(0), DriftDetector(500, 4), ""
    for mark in "....xx.xxx.x...":
        detector.add(window(random, **{name: np.full(500, value)} if mark == "x" else {}))
        states += detector.record.drift_state.state[0]
        assert mark == "." or detector.record.drift_state.feature == name
    assert states == "llllsssssddddds"


def test_drift_features_of_a_table_are_the_score_and_all_columns_but_times():
    columns = (ServedColumn("heat"), ServedColumn("tool", "word"), ServedColumn("at", "time"))
    inputs = (TensorSpec("numbers", "FP64", (-1, 2)), TensorSpec("words", "BYTES", (-1, 1)))
    signature = Signature(
        inputs, (TensorSpec("score", "FP64", (-1,)),), features=("heat", "tool", "at"), columns=columns
    )
    found = features_of(
        signature, {"numbers": np.array([[1.0, 9], [2, 9]]), "words": np.array([["a"], ["b"]], object)}, np.zeros(2)
    )
    assert [*found] == ["score", "heat", "tool"] and found["heat"].tolist() == [1, 2] and len(set(found["tool"])) == 2
