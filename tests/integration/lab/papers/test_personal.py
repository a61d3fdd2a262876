"""The experiment `personal`, on digits."""

from __future__ import annotations

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.personalised import adaptation
from fog_lab.papers.personalised.adaptation import ADAPTATION_STEPS, STEP_SIZES, Accuracies, NonIidFleet


def test_each_method_reports_its_metrics_and_adaptation_helps_new_nodes() -> None:
    outcome = adaptation.run(
        ExperimentSettings(seeds=1),
        NonIidFleet(data="digits", rows=600, nodes=3, held_out=1, hidden=16, rounds=2, local_steps=5),
    )
    held_out = [row for row in outcome.tables[0].rows if row[1] == "held-out"]
    assert {row[2] for row in held_out} == {name for _, name in adaptation.method_configs(1)} - {adaptation.LOCAL}
    assert all(float(row[-1]) > float(row[-len(ADAPTATION_STEPS)]) for row in held_out)
    assert sum("parity" in finding for finding in outcome.findings) == 4


def test_a_seeds_step_size_is_chosen_on_the_other_seeds() -> None:
    def best_at(place: int, value: float) -> Accuracies:
        return Accuracies(
            [[[value if at == place else 0.5]] * len(ADAPTATION_STEPS) for at in range(len(STEP_SIZES))], 1
        )

    assert adaptation.tuned([best_at(0, 0.9), best_at(0, 0.8), best_at(3, 0.6)], True, 1) == [0.9, 0.8, 0.5]
