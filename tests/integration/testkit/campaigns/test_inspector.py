"""Which missing updates the inspector of a campaign excuses."""

from __future__ import annotations

from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.inspector import Inspector


def test_a_quick_restart_excuses_only_that_trainer_in_that_round_of_a_consensus(monkeypatch):
    inspectors = []

    def recorded_inspector(*arguments):
        inspectors.append(Inspector(*arguments))
        return inspectors[-1]

    monkeypatch.setattr(chaos, "Inspector", recorded_inspector)
    (scenario,) = (scenario for scenario in chaos.MOBILE if scenario.name == "regrouped-sideways")
    seed = 44  # kills the worker of slot 0 in round 3, which is back two seconds later
    outcome, _ = chaos.play(seed, chaos.draw_schedule(scenario, seed), scenario)
    assert outcome.violations == ()

    def is_excused(round_number, slot, by_consensus=True):
        return not inspectors[0].missing_update_violations([{"round": round_number, "absent": [slot]}], by_consensus)

    assert is_excused(3, slot=0)
    assert not is_excused(3, slot=0, by_consensus=False)
    assert not is_excused(3, slot=1)
    assert not is_excused(1, slot=0)
    assert not is_excused(6, slot=0)
