"""The experiment on UCI HAR: features, splits without a leak, the models beside MOCHA, and a quick run."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fog_common.errors import ConfigError
from fog_lab.papers import EXPERIMENTS, ExperimentSettings, report
from fog_lab.papers.personalised.fmtl_har import SPLITS
from fog_lab.papers.personalised.fmtl_runs import GLOBAL, LOCAL, MEAN_REGULARISED, fit_with_lbfgs
from fog_lab.papers.personalised.har import FILE, Windows, extract_features


def test_a_known_window_gives_the_expected_features() -> None:
    signals = np.zeros((1, 9, 128))
    signals[0, 0] = 3 + np.sin(2 * np.pi * 10 * np.arange(128) / 128)
    signals[0, 1] = -signals[0, 0]
    (x,) = extract_features(signals)
    assert x.shape == (129,) and x[[0, 12, 24, 36, 48]] == pytest.approx([3, 0.5**0.5, 2, 4, 0], abs=1e-9)
    assert x[60:65] == pytest.approx(np.log(np.array([0, 0, 64**2, 0, 0]) + 1e-6)) and x[120] == pytest.approx(-1)


@pytest.mark.parametrize("name", SPLITS)
def test_training_validation_and_test_windows_never_overlap(name: str) -> None:
    windows = Windows(np.zeros(480), np.arange(480) // 40 % 6, np.arange(480) // 240)
    for (trained, tested), (fitted, validated) in zip(
        SPLITS[name].split_rows(windows, False), SPLITS[name].split_rows(windows, True), strict=True
    ):
        assert (
            len(tested) == 240 * SPLITS[name].test_share
            and len(set(windows.person[[*trained, *tested, *validated]])) == 1
        )
        for one, other in ((trained, tested), (fitted, validated), (fitted, tested), (validated, tested)):
            same = windows.activity[one][:, None] == windows.activity[other]
            assert np.abs(one[:, None] - other)[same].min() > 1


def test_the_baselines_match_scikit_learn() -> None:
    from sklearn.linear_model import LogisticRegression

    x, y, rows = np.random.default_rng(0).normal(size=(70, 3)), np.arange(70) % 6, [np.arange(30), np.arange(30, 70)]

    def fitted(indices: np.ndarray, weight: float) -> np.ndarray:
        return LogisticRegression(C=0.5 / weight, fit_intercept=False, tol=1e-8).fit(x[indices], y[indices]).coef_.T

    assert fit_with_lbfgs(x, y, rows, LOCAL, 0.3)[0] == pytest.approx(fitted(rows[0], 0.3), abs=1e-3)
    assert fit_with_lbfgs(x, y, rows, GLOBAL, 0.3)[1] == pytest.approx(fitted(np.arange(70), 0.3), abs=1e-3)
    assert fit_with_lbfgs(x, y, rows, MEAN_REGULARISED, 1e4)[1] == pytest.approx(fitted(np.arange(70), 0.02), abs=1e-2)


def test_mocha_beats_the_global_model_when_persons_differ(tmp_path: Path) -> None:
    rng, experiment = np.random.default_rng(0), EXPERIMENTS["fmtl-har"]
    settings = ExperimentSettings(quick=True, env={"FOGLEARN_DATA": str(tmp_path)})
    (tmp_path / "uci-har").mkdir()
    with pytest.raises(ConfigError, match=FILE):
        experiment.run(settings)
    activity, person = np.arange(288) // 12 % 6, np.arange(288) // 72
    signals = 300 * rng.normal(size=(6, 9, 1))[(activity + person // 2) % 6] + 30 * rng.normal(size=(288, 9, 128))
    np.savez(tmp_path / "uci-har" / FILE, x=signals.astype(np.int16), y=activity, subject=person)
    outcome = experiment.run(settings)
    errors = {row.column: row.ours for row in outcome.rows}
    assert errors["MOCHA"] < 10 and errors[GLOBAL] > 30 and outcome.findings[0].startswith("holds")
    files, reason = report.write_report(
        tmp_path, experiment, outcome, {"command": "c", "date": "d", "took_s": 1.0, "quick": True}
    )
    assert reason or files[-1].name == "fmtl-har-omega.png"
