"""The experiment on `compression.up: auto`."""

from __future__ import annotations

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.compression import auto
from fog_lab.papers.compression.runs import CompressionSetup
from fog_sim.links import LAN


def test_the_experiment_finds_auto_faster_than_dense_updates_over_a_slow_link():
    setting, fleets = CompressionSetup(data="digits", rounds=3, steps=5), {"two": (LAN, auto.CELL_EDGE_LTE)}
    outcome = auto.run(ExperimentSettings(quick=True), setting, 2.0, fleets)
    seconds = {row.row: row.ours or 0.0 for row in outcome.rows if row.column == "seconds"}
    assert seconds["two: auto"] < seconds["two: none"] / 5
    assert outcome.findings[0].startswith("DOES NOT HOLD")  # no run reaches the target
