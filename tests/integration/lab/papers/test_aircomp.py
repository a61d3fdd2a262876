"""The experiments `aircomp` and `wireless-factors`, on digits."""

from __future__ import annotations

import pytest

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.wireless import aircomp
from fog_lab.papers.wireless import factors as wireless_factors
from fog_lab.papers.wireless.factors import EXPECTED_EFFECTS, FactorStudy, classify_effect


def test_noise_costs_accuracy_and_over_the_air_aggregation_saves_channel_uses():
    study = aircomp.AirStudy(
        data="digits", hidden=128, rounds=3, lr=0.3, nodes=3, snrs_db=(-30.0, 30.0), sizes=(3,), cutoffs=()
    )
    outcome = aircomp.run(ExperimentSettings(seeds=1), study)
    verdicts = [line.startswith("holds") for line in outcome.findings[1:]]
    assert verdicts == [True, False, True, True], outcome.findings
    assert [row.ours for row in outcome.rows] == pytest.approx([row.paper for row in outcome.rows], abs=0.2)


def test_each_factor_has_as_many_expected_effects_as_in_the_source_table():
    assert [len(columns) for columns in EXPECTED_EFFECTS.values()] == [4, 3, 4, 4, 4, 4, 1]


@pytest.mark.parametrize(
    ("factors", "shown"),
    [
        ((1.2, 1.21, 1.19), "moves"),
        ((0.8, 0.81, 0.8), "moves"),
        ((1.02, 1.021, 1.02), "flat"),
        ((0.9, 1.3, 1.2), "open"),
    ],
)
def test_an_effect_is_classified_by_its_entire_confidence_interval(factors: tuple[float, ...], shown: str):
    base = [{"T_T": 7.0, "E_T": 2.0 + seed / 100} for seed in range(3)]
    assert (
        classify_effect(
            "T_T, E_T",
            [{**each, "E_T": each["E_T"] * factor} for each, factor in zip(base, factors, strict=True)],
            base,
        )
        == shown
    )


def test_each_factor_changes_the_metric_that_depends_on_it():
    cell = FactorStudy(data="digits", nodes=4, rows=50, hidden=64, rounds=2, blocks=4, flops=1e6)
    outcome = wireless_factors.run(ExperimentSettings(seeds=1), [cell])
    metrics = {(row.row.partition(": ")[2], row.column): row.ours or 0.0 for row in outcome.rows}

    def ratio(factor: str, name: str) -> float:
        return metrics[factor, name] / metrics["base", name]

    assert (ratio("spectrum", "T_T"), ratio("spectrum", "T_C")) == pytest.approx((4.0, 1.0), rel=0.01)
    assert (ratio("computation", "T_T"), ratio("computation", "T_C")) == pytest.approx((1.0, 4.0), rel=0.01)
    assert (
        ratio("transmit power", "E_T")
        < 1
        < ratio("transmit power", "T_T")
        == pytest.approx(ratio("channel", "T_T"), rel=0.01)
    )
    assert ratio("devices", "E_C") == pytest.approx(0.25, rel=0.01)
    assert max(ratio("parameters trained", "T_C"), ratio("parameters sent", "T_T")) < 0.35
    assert outcome.assumptions[0].startswith("RECONSTRUCTED")
