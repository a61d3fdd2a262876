"""Experiments of the FPL paper on digits: formulas, bytes, verdicts, reports. The real ones need EMNIST: `fogctl paper
run`.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from fog_common.energy.hardware import BOARDS
from fog_common.errors import ConfigError
from fog_lab.papers import find_experiment
from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, paired_difference, verdict_above
from fog_lab.papers.fixed_fleet import CLOUD_NODE
from fog_lab.papers.fpl import fig5, fig6, noisy, table1
from fog_lab.papers.fpl.costs import (
    break_even_examples,
    count_parameters,
    epoch_bytes,
    image_bytes,
    simulate_training_cost,
)
from fog_lab.papers.fpl.learning import ARMS, FiveSourceSetup, LearningCurve, ViewEvaluation, train_with_early_stopping
from fog_lab.papers.fpl.runs import train_all_arms
from fogctl.app import run as fogctl

TINY = FiveSourceSetup(data="digits", channels=(2, 4), hidden=16, examples=320, test_examples=100, epochs=2, lr=0.01)
BRIEF = replace(TINY, examples=64)
"""For tests of reports, in which it does not matter what is learnt."""
STANDARD = FiveSourceSetup()
PUBLISHED = FiveSourceSetup(channels=(32, 64), hidden=2048)
TWO_SEEDS = ExperimentSettings(quick=True, seeds=2, env={})


def test_parameters_are_those_of_the_networks_drawn_in_the_paper():
    c1, c2, f1, f2 = 32 * 26, 64 * (32 * 25 + 1), 2048 * 3137, 62 * 2049
    assert count_parameters(PUBLISHED, "transfer images") == c1 + c2 + f1 + f2
    assert count_parameters(PUBLISHED, "gFL F1/F2") == 5 * (c1 + c2 + f1 + f2)
    assert count_parameters(PUBLISHED, "SL") == 5 * (c1 + c2) + 2048 * (5 * 3136 + 1) + f2
    assert count_parameters(PUBLISHED, "FPL J→F1") == 5 * (c1 + c2) + 3136 * (5 * 3136 + 1) + f1 + f2
    assert count_parameters(PUBLISHED, "FPL J→F2") == 5 * (c1 + c2 + f1) + 2048 * (5 * 2048 + 1) + f2


def test_break_even_depends_on_the_width():
    assert break_even_examples(PUBLISHED, "gFL F1/F2", "FPL J→F1") == pytest.approx(2089.2, abs=0.1)
    assert break_even_examples(PUBLISHED, "gFL F1/F2", "FPL J→F2") == pytest.approx(3199.0, abs=0.1)
    assert break_even_examples(STANDARD, "gFL F1/F2", "FPL J→F1") == pytest.approx(138.4, abs=0.1)
    assert break_even_examples(STANDARD, "gFL F1/F2", "FPL J→F2") == pytest.approx(847.5, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("arm", ARMS)
def test_simulated_bytes_are_those_of_the_formula_and_headers(arm: str):
    wide = replace(TINY, channels=(8, 16), hidden=256)
    found = simulate_training_cost(wide, arm, 0)
    formula = epoch_bytes(wide, arm)
    assert formula <= found.epoch.bytes < 1.25 * formula + 1
    if not formula:
        assert found.start.bytes == pytest.approx(image_bytes(wide), rel=0.05)
    assert 0 < found.epoch.computing_s <= found.epoch.seconds
    assert found.total_for_epochs(3).joules == pytest.approx(found.start.joules + 3 * found.epoch.joules)


@pytest.mark.slow
def test_joining_the_sources_costs_energy():
    """The junction layer, and the widened block of split learning, are a part of the ops' FLOPs."""
    joules = {arm: simulate_training_cost(TINY, arm, 0).epoch.computing_j for arm in ("FPL J→F1", "SL")}
    forward = (
        2 * (5 * 16 + 1) * 16 - 2 * 4 * 16 * 16
    )  # of the junction layer, less the four further parts of the widened block
    assert joules["FPL J→F1"] - joules["SL"] == pytest.approx(
        BOARDS["server"].core_w / CLOUD_NODE.flops * 3 * 320 * forward, rel=0.01
    )


def test_training_stops_once_the_minimum_is_passed():
    curve = train_with_early_stopping(replace(TINY, epochs=40, lr=0.05, patience=2), "FPL J→F2", 0)
    assert len(curve.ratings) == curve.epochs + 2 < 40
    assert curve.best.loss == min(evaluation.loss for evaluation in curve.ratings)


@pytest.mark.slow
@pytest.mark.parametrize("arm", ARMS)
def test_every_method_learns(arm: str):
    curve = train_with_early_stopping(replace(TINY, epochs=4), arm, 0)
    assert curve.best.together > 0.4
    assert len(curve.best.alone) == (0 if arm.startswith(("FPL", "SL")) else 5)


def test_a_curve_ends_at_its_lowest_loss():
    curve = LearningCurve(tuple(ViewEvaluation(loss, 0.5) for loss in (3.0, 1.0, 2.0)))
    assert curve.epochs == 2 and curve.best.loss == 1.0


def test_a_claim_does_not_hold_if_its_interval_includes_the_margin():
    assert paired_difference([3.0, 5.0, 7.0], [1.0, 2.0, 3.0]) == pytest.approx(
        (3.0, 3 - 4.303 / 3**0.5, 3 + 4.303 / 3**0.5)
    )
    assert verdict_above("more", [3.0, 5.0, 7.0], [1.0, 2.0, 3.0]).startswith("holds")
    assert verdict_above("more", [3.0, 5.0, 7.0], [1.0, 2.0, 3.0], margin=1.0).startswith("DOES NOT HOLD")
    assert verdict_above("more", [1.0], [2.0]) == "DOES NOT HOLD: more (-1, one seed)"


def test_reports_put_the_same_runs_in_different_tables():
    loss, figure, table = (module.run(TWO_SEEDS, BRIEF) for module in (fig5, fig6, table1))
    assert (
        {row.row for row in loss.rows}
        == {row.row for row in figure.rows}
        == {row.row for row in table.rows}
        == set(ARMS)
    )
    assert [len(line.points) for line in loss.plots[0].lines] == [2] * len(ARMS)
    energy = {row.row: row for row in table.rows if row.column == "energy"}
    assert energy["SL"].paper == pytest.approx(396_000)
    for row in (row for row in table.rows if row.column == "carbon"):
        assert row.ours == pytest.approx(243 * (energy[row.row].ours or 0) / 3.6e6)
    assert len(loss.findings) == 8 and len(table.findings) == 5


@pytest.mark.slow
def test_a_source_of_noise_loses_its_share():
    outcome = noisy.run(ExperimentSettings(seeds=1, env={}), replace(TINY, examples=640), phase_epochs=4)
    shares = {(row.row, row.column): row.ours or 0.0 for row in outcome.rows}
    for arm in ("FPL J→F2", "FPL J→F1"):
        assert (
            shares[arm, "share of the junction, after, with noise"]
            < shares[arm, "share of the junction, after, without"]
        )


def test_an_epoch_of_the_published_width_is_timed(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fig6, "PUBLISHED_WIDTHS", {"channels": (4, 8), "hidden": 32})
    monkeypatch.setattr(fig6, "train_all_arms", lambda settings, setup: train_all_arms(TWO_SEEDS, BRIEF))
    timed = [row for row in fig6.run(ExperimentSettings(env={}, runner=TWO_SEEDS.runner)).rows if row.unit == "CPU s"]
    assert [row.row for row in timed] == ["FPL J→F2", "SL"]
    assert all((row.ours or 0) > 0 for row in timed)


def test_fogctl_runs_several_experiments(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    (tmp_path / "emnist-byclass-subset").mkdir()
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    for module in (fig5, table1):
        monkeypatch.setattr(module, "run", lambda settings: ExperimentOutcome(setting={"seeds": settings.seeds}))
    assert fogctl(["paper", "run", "fpl-fig5", "fpl-table1", "--seeds", "3", "--json"]) == 0
    reports = json.loads(capsys.readouterr().out)["data"]["reports"]
    assert [(report["experiment"], report["setting"]) for report in reports] == [
        ("fpl-fig5", {"seeds": 3}),
        ("fpl-table1", {"seeds": 3}),
    ]
    assert fogctl(["paper", "run", "fpl-fig5", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["data"]["experiment"] == "fpl-fig5"
    assert fogctl(["paper", "run", "fpl-fig5", "fpl-table", "--json"]) == 2


def test_missing_data_is_an_error_that_names_the_files():
    with pytest.raises(ConfigError, match=r"emnist-byclass-subset.*FOGLEARN_DATA"):
        find_experiment("fpl-fig6").run(ExperimentSettings(env={}))
