"""The books of own states find what they are for."""

from __future__ import annotations

from typing import Any

import pytest

from fog_learning.protocols.star.trainer import Trainer
from fog_learning.protocols.star.trainers import Trainers
from fog_sim.campaign import chaos
from fog_sim.faults import Fault, Schedule

MODELS, _, ADAPTING = chaos.PERSONAL


def violations(scenario: chaos.Scenario, *faults: Fault) -> str:
    return " ".join(chaos.play(0, Schedule(list(faults)), scenario)[0].violations)


def test_a_state_that_takes_a_round_twice_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    crash = Fault(8.0, "kill_worker", "cloud-1")
    assert not violations(MODELS, crash)
    monkeypatch.setattr(Trainer, "own_before", lambda self, number: self.grown)
    assert "with a state that has the rounds" in violations(MODELS, crash)


def test_a_state_that_forgets_a_counted_round_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    grow: Any = Trainer._grow
    monkeypatch.setattr(Trainer, "_grow", lambda self, number, *rest: number == 5 or grow(self, number, *rest))
    assert "lacks the trainings that count in the rounds [5]" in violations(MODELS)


def test_a_held_out_node_that_trains_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Trainer, "held_out", False)
    monkeypatch.setattr(Trainers, "holds_out", lambda self, slot: False)
    assert "slot 1 is held out, and trains" in violations(ADAPTING)
