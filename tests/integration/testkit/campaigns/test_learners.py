"""Jobs with a Learner under faults, and that the campaign's checks of them can fail."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_learning.compression import channel
from fog_learning.protocols.rounds.first_weights import FirstWeightsRequest
from fog_learning.protocols.rounds.learner_state import LearnerState
from fog_learning.protocols.star.trainer import Trainer
from fog_sim.faults import Fault, Schedule
from fog_testkit.campaigns import chaos
from support.few import tiered_cases

BY_NAME = {scenario.name: scenario for scenario in chaos.LEARNERS}
REST = ("learner", "learner-sampled", "learner-buffered-coded", "learner-tree", "learner-tree-coded", "learner-ring")


def violations(name: str, *faults: Fault, reference: bytes | None = None, **keys: Any) -> str:
    scenario = replace(BY_NAME[name], job={**BY_NAME[name].job, **keys})
    return " ".join(chaos.play(0, Schedule(list(faults)), scenario, reference)[0].violations)


@pytest.mark.parametrize(
    "name", tiered_cases(["learner-coded", "learner-buffered", "learner-blocks", "learner-ring-coded", *REST], 0, 4)
)
@pytest.mark.slow
def test_restarts_of_the_root_and_of_a_trainer_cause_no_violation(name: str):
    node = BY_NAME[name].nodes[0].name
    assert not violations(
        name, Fault(9.0, "kill_worker", "cloud-1"), Fault(15.0, "kill_worker", node), train={"rounds": 8}
    )


@pytest.mark.parametrize("seed", tiered_cases(range(30, 60), 0, 0))
def test_random_faults_cause_no_violation_in_jobs_with_a_learner(seed: int):
    assert [
        outcome.violations
        for outcome in chaos.campaign(seed, 1, scenarios=(chaos.LEARNERS[seed % len(chaos.LEARNERS)],))
    ] == [()]


def test_the_weights_are_the_same_whenever_a_worker_is_killed_at_the_start():
    short = {"train": {"rounds": 2}}
    reference = chaos.play(0, Schedule(), replace(chaos.LEARNER, job={**chaos.LEARNER_JOB, **short}))[1]
    for node in ("cloud-1", "node-1"):
        for at in (2.5, 3.2):  # the request is on its way, then the answer
            assert not violations("learner", Fault(at, "kill_worker", node), reference=reference, **short)


def test_the_oracle_detects_a_learner_state_that_includes_a_round_twice(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Trainer, "state_before_round", lambda self, number: self.state_after)
    assert "with a state that has the rounds" in violations("learner", Fault(8.0, "kill_worker", "cloud-1"))


def test_the_oracle_detects_a_learner_state_that_lacks_a_counted_round(monkeypatch: pytest.MonkeyPatch):
    commit = LearnerState.commit
    monkeypatch.setattr(
        LearnerState,
        "commit",
        lambda self: self.discard_training() if self.uncommitted and self.uncommitted[0].round == 2 else commit(self),
    )
    assert "counts in round 3 with a state that lacks its training of round 2" in violations(
        "learner-tree", train={"rounds": 3}
    )


def test_the_oracle_detects_a_root_that_needs_the_learner(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(FirstWeightsRequest, "from_job", lambda job: UNSET)
    assert "server needs the Learner for the op init" in violations("learner")


@pytest.mark.slow
def test_the_oracle_detects_a_moved_root_that_initialises_its_model_again(monkeypatch: pytest.MonkeyPatch):
    lost = Fault(14.0, "power_loss", "cloud-1", 60.0)
    assert not violations("learner-tree-coded", lost, train={"rounds": 6})
    monkeypatch.setattr(channel, "is_first_model_seeded", lambda job: True)
    assert "server needs the Learner for the op follow_changes" in violations(
        "learner-tree-coded", lost, train={"rounds": 6}
    )
