"""The fault campaign against a serving job: a few of its schedules pass, and its oracles detect injected defects."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from fog_agent.daemon import file_cache
from fog_coordinator.state.serving import rollout
from fog_learning.methods.serve.backlog import Caller
from fog_learning.methods.serve.entry import EntryTask
from fog_sim.faults import Schedule
from fog_testkit.campaigns import chaos, serving
from support.few import tiered_cases

DEFECTS: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    "a wrong answer": lambda patch: patch.setattr(Caller, "cache_key", property(lambda caller: caller.id)),
    "an answer of a bad version": lambda patch: patch.setattr(rollout, "failed_gates", lambda *_: []),
    "no end": lambda patch: patch.setattr(EntryTask, "_admit", lambda *_: []),
    "from byte 0": lambda patch: patch.setattr(file_cache, "MAX_UNUSED_FILES", 0),
}


@pytest.mark.parametrize("seed", tiered_cases([5, 6, 7], 1, 1))
def test_a_job_serves_and_rolls_out_under_faults(seed: int):
    (outcome,) = chaos.serving_campaign(seed, 1)
    assert outcome.violations == () and outcome.requests[1] > 100


@pytest.mark.parametrize("violation", DEFECTS)
def test_the_serving_oracles_detect_each_injected_defect(violation: str, monkeypatch: pytest.MonkeyPatch):
    DEFECTS[violation](monkeypatch)
    monkeypatch.setattr(serving, "LIMIT_S", 60.0)
    assert any(violation in str(serving.ServingRun(seed, Schedule()).run().violations) for seed in range(4, 12))
