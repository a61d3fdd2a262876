"""The experiment marl-starts, in small."""

from __future__ import annotations

from typing import Any

import pytest

from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.marl import starts
from fog_learning.job.sections import JobFile
from fog_learning.methods.marl.plan import team_settings_of
from fog_sim.local import LocalRun, run_local


def test_initialisations_get_equal_training_and_are_evaluated_on_an_unseen_layout(
    monkeypatch: pytest.MonkeyPatch,
):
    jobs: list[tuple[int, set[int], int]] = []

    def recording_run(job: JobFile, **options: Any) -> LocalRun:
        run, plan = run_local(job, **options), team_settings_of(job)
        layouts = {getattr(plan.environment_for_round(record.round), "layout", -1) for record in run.history}
        jobs.append((sum(record.updates for record in run.history), layouts, len(plan.starts)))
        return run

    monkeypatch.setattr(starts, "run_local", recording_run)
    study = starts.InitialisationStudy(layouts=2, unseen=1, rounds=2, updates=2, episodes=64, steps=2)
    outcome = starts.run(ExperimentSettings(seeds=1, env={}), study)
    assert jobs == [(4, {0, 1}, 0), (2, {500}, 3)] * 2 + [(2, {500}, 0)]
    assert len({row.ours for row in outcome.rows if row.column == "after 0 updates"}) == 3
    assert len(outcome.findings) == 2
