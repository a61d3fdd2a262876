"""The oracle of federated distillation detects injected bugs."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from fog_learning.methods.distill.machines import ConsensusServer, Student
from fog_sim.faults import Fault, Schedule
from fog_testkit.campaigns import chaos

SHORT = replace(chaos.DISTILLED, job={**chaos.DISTILLED.job, "train": {"rounds": 6}, "stragglers": {}})
CRASH = Schedule([Fault(5.0, "kill_worker", "node-2", 1.0)])


def violations() -> str:
    return "; ".join(chaos.play(1, CRASH, SHORT)[0].violations)


def test_a_students_model_survives_a_crash_and_the_oracle_detects_a_lost_one(monkeypatch: pytest.MonkeyPatch) -> None:
    assert violations() == ""
    monkeypatch.setattr(
        Student, "state_before_round", lambda student, number: student.state_after if number != 3 else None
    )
    assert "has lost the model whose update counted in round 2" in violations()


def test_the_oracle_detects_a_slot_that_the_consensus_does_not_list(monkeypatch: pytest.MonkeyPatch) -> None:
    add = ConsensusServer._add_update_op

    def misnamed(*arguments: Any) -> Any:
        return replace(add(*arguments), numbers={"slot": 0, "rows": 0})

    monkeypatch.setattr(ConsensusServer, "_add_update_op", misnamed)
    assert "names the slots [0] is not the sum" in violations()
