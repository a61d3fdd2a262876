"""The experiment on the rules of `participation.by`."""

from __future__ import annotations

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.stragglers import participation


def test_the_experiment_finds_fast_rounds_shorter_and_fair_waits_bounded():
    fleet = participation.SampledFleet(nodes=4, count=1, rounds=12, target=2.0)
    rows = {
        (row.row, row.column): row.ours or 0.0 for row in participation.run(ExperimentSettings(quick=True), fleet).rows
    }
    assert rows["iid, fast", "seconds to the target"] < 0.8 * rows["iid, fair", "seconds to the target"]
    assert rows["iid, fair", "longest wait"] == 3
