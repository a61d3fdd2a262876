"""The experiment `early-exit`, on digits."""

from __future__ import annotations

import numpy as np
import pytest

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.inference import early_exit
from fog_lab.papers.inference.early_exit_runs import ExitMetrics, ExitSetup, as_received, serving_metrics


def test_a_row_is_answered_by_the_first_enabled_exit_that_is_confident():
    device, edge, whole = (np.c_[each, np.zeros(4)] for each in ([9, -9, 1, 1], [-9, 9, 9, 1], [1, 1, -1, 1]))
    serve = lambda tiers: serving_metrics([device, edge, whole], np.zeros(4), tiers, 0.9, [100, 40])  # noqa: E731
    assert serve((0, 1)) == ExitMetrics(0.75, (0.5, 0.25), (50, 10))
    assert serve((1,)) == ExitMetrics(0.75, (0, 0.75), (100, 10))
    assert serve((0,)) == ExitMetrics(0.5, (0.5, 0), (50, 20))


def test_int8_rounds_each_row_by_its_own_range():
    rows = np.array([[10, 10.4, 265], [0, 0.0104, 2.55], [7, 7, 7]], "f4")
    assert as_received(rows, "activations int8") == pytest.approx(np.array([[10, 10, 265], [0, 0.01, 2.55], [7, 7, 7]]))


def test_the_report_has_every_baseline_and_judges_both_goals():
    model = {"name": "mlp", "hidden": [48, 24]}
    setup = ExitSetup(data="digits", model=model, exits=("fc1", "fc2"), nodes=2, rounds=2, lr=0.05, most_lost=0.04)
    outcome = early_exit.run(ExperimentSettings(quick=True, env={}), [setup])
    cells = {(place, payload): [*map(float, rest)] for place, payload, *rest in outcome.tables[0].rows}
    assert [each[4] for (place, _), each in cells.items() if place == "none"] == [256, 64, 192, 96, 56]
    device, edge, _, lost, sent, enveloped, onward = cells["both", "activations int8"]
    left = 1 - device / 100
    assert (
        device > 60
        and lost <= 4
        and (sent, enveloped, onward) == pytest.approx((56 * left, 629 * left, 32 * (left - edge / 100)), abs=1)
    )
    assert outcome.findings[0].startswith("holds")
    assert outcome.findings[1].startswith("holds") == (cells["device", "activations int8"][5] < 64)
