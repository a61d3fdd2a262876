"""A key that is said to have no effect has none: the job runs with it, and gives the same weights."""

from __future__ import annotations

from pathlib import Path

import pytest

import foglearn
from fog_learning.job.reading import job_in
from fog_sim.local import run_local
from fogctl.app import run
from support.idle_keys import CASES, Case

TRAINING = [case for case in CASES if case.method not in ("serve", "centralized")]


def models(case: Case, *more: str) -> list[bytes]:
    done = run_local(job_in(case.document(*more)))
    return [bytes(done.backend.encode(model)) for model in (done.weights, *done.own.values()) if model is not None]


@pytest.mark.parametrize("case", [*TRAINING[:2], *(pytest.param(case, marks=pytest.mark.slow) for case in TRAINING[2:])], ids=lambda case: case.title)
def test_the_weights_are_the_same(case: Case):
    assert models(case, *case.idle) == models(case) != []


def test_the_simulator_knows_that_its_own_fleet_is_a_star(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (file := tmp_path / "job.yaml").write_text("name: idle\nmethod: {name: fog, period: 2, local_steps: 1}\nmodel: {name: mlp}\ntrain: {rounds: 1}\n")
    assert run(["sim", str(file), "--local", "--nodes", "2"]) == 0
    assert f"warning: {file}:2: method.period: this key has no effect" in capsys.readouterr().err
    with pytest.warns(UserWarning, match="method.period: this key has no effect") as caught:
        assert foglearn.simulate(file, nodes=2, local=True).status.round == 1
    assert caught[0].filename == __file__
