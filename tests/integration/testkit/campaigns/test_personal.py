"""The oracles of the nodes' personalised states detect injected bugs."""

from __future__ import annotations

from typing import Any

import pytest

from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.star.participants import TrainerPool
from fog_learning.protocols.star.trainer import Trainer
from fog_sim.faults import Fault, Schedule
from fog_testkit.campaigns import chaos

MODELS, _, ADAPTING = chaos.PERSONALISED


def violations(scenario: chaos.Scenario, *faults: Fault) -> str:
    return " ".join(chaos.play(0, Schedule(list(faults)), scenario)[0].violations)


def test_the_oracle_detects_a_local_state_that_includes_a_round_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    crash = Fault(8.0, "kill_worker", "cloud-1")
    assert not violations(MODELS, crash)
    monkeypatch.setattr(Trainer, "state_before_round", lambda self, number: self.state_after)
    assert "with a state that has the rounds" in violations(MODELS, crash)


def test_the_oracle_detects_a_local_state_that_lacks_a_counted_round(monkeypatch: pytest.MonkeyPatch) -> None:
    grow: Any = Trainer._commit_local_state
    monkeypatch.setattr(
        Trainer, "_commit_local_state", lambda self, number, *rest: number == 5 or grow(self, number, *rest)
    )
    assert "lacks the trainings that count in the rounds [5]" in violations(MODELS)


@pytest.mark.slow
def test_the_oracle_detects_an_asynchronous_training_that_lost_its_state(monkeypatch: pytest.MonkeyPatch) -> None:
    crash = Fault(8.0, "kill_worker", "node-2")
    assert not violations(chaos.PERSONALISED_BUFFERED[0], crash)
    monkeypatch.setattr(LearnerState, "is_used", False)  # so the trainer makes no checkpoint
    assert "with a state that has the turns []" in violations(chaos.PERSONALISED_BUFFERED[0], crash)


def test_the_oracle_detects_a_held_out_node_that_trains(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Trainer, "is_held_out", False)
    monkeypatch.setattr(TrainerPool, "is_held_out", lambda self, slot: False)
    assert "slot 1 is held out, and trains" in violations(ADAPTING)
