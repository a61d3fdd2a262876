"""The experiment with hostile nodes, on a tiny fleet."""

from __future__ import annotations

from fog_lab.papers.attacks import hostile
from fog_lab.papers.base import ExperimentSettings


def test_a_robust_rule_keeps_the_accuracy_that_the_mean_loses_under_attack() -> None:
    fleet = hostile.HostileFleet(nodes=5, hostile=1, rounds=5, hidden=16)
    clean = fleet.accuracy("mean", "none", "iid", 0)
    assert clean - fleet.accuracy("median", "sign", "iid", 0) < 0.1 < clean - fleet.accuracy("mean", "sign", "iid", 0)
    assert clean - fleet.accuracy("mean", "nan", "iid", 0) < 0.1, "the check refuses it"


def test_the_report_has_a_row_for_each_partition_attack_and_rule() -> None:
    outcome = hostile.run(
        ExperimentSettings(seeds=1), hostile.HostileFleet(nodes=4, hostile=1, rounds=1, steps=1), ("mean", "median")
    )
    assert len(outcome.rows) == 2 * (1 + 3 * 2)
    assert any("median loses at most 0.03" in line for line in outcome.findings)
