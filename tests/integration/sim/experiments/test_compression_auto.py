"""The experiment on `compression.up: auto`."""

from __future__ import annotations

from fog_sim.experiments import compression_auto
from fog_sim.experiments.base import ExperimentSettings
from fog_sim.experiments.compression_runs import LeanStar
from fog_sim.links import LAN


def test_the_experiment_finds_auto_faster_than_dense_updates_over_a_slow_link():
    setting, fleets = LeanStar(data="digits", rounds=3, steps=5), {"two": (LAN, compression_auto.FAR_LTE)}
    outcome = compression_auto.run(ExperimentSettings(quick=True), setting, 2.0, fleets)
    seconds = {row.row: row.ours or 0.0 for row in outcome.rows if row.column == "seconds"}
    assert seconds["two: auto"] < seconds["two: none"] / 5
    assert outcome.findings[0].startswith("DOES NOT HOLD")  # no run reaches the target
