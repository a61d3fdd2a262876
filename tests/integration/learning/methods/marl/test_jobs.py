"""Complete marl jobs in the simulator: which are refused, and how faults affect learning."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError, JobFailed
from fog_learning.core.backend import OpResult
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.local import run_local
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.teams import MarlTeamOracle
from support.few import tiered_cases

TEAM = chaos.MARL_TEAMS[0].job


def spec(method: dict[str, Any], **sections: Any) -> dict[str, Any]:
    return {**TEAM, "method": {**TEAM["method"], **method}, "train": {**TEAM["train"], "rounds": 6}, **sections}


@pytest.mark.parametrize(
    ("job", "words"),
    [
        (spec({"agents": 0}), r"method\.agents.*1"),
        (spec({}, model={"name": "mlp", "input_shape": [99]}), r"input_shape.*99"),
        (spec({}, nodes={"count": 2}), r"nodes\.count.*3"),
        (spec({"reward": "split"}), "only mix: independent reads it"),
        (spec({"mixer_width": 8}), "only mix: qmix reads it"),
        (spec({"mix": "single", "share": True}), "there is one network"),
        (spec({"mix": "single", "agents": 7}), r"5\^7 actions"),
        (spec({"replay": 7}), "never fill a batch of 8"),
        (spec({}, train={"rounds": 1, "batch_size": 8}), "nothing would be learned"),
        (spec({}, nodes={"device": "cuda"}), "compute on the CPU"),
    ],
)
def test_a_job_that_cannot_learn_is_refused_with_key_and_reason(job: dict[str, Any], words: str):
    with pytest.raises(ConfigError, match=words):
        job_from(job)


@pytest.mark.parametrize(
    ("op", "garbled", "words"),
    [
        ("estimate", b"123", "mixer in round 2: .*the values of agent-1 are 3 bytes, expected 32"),
        ("estimate", np.full(8, np.nan, np.float32).tobytes(), "the values of agent-1 hold NaN"),
        ("act", bytes([9] * 5), "world in round 1: .*agent-1 chose action 9, the environment has 0 to 4"),
    ],
)
def test_an_agent_that_sends_invalid_data_is_named_in_the_error(op: str, garbled: bytes, words: str):
    def backend(*arguments: Any) -> Any:
        real, costs = torch_backend(*arguments)
        run = real.run

        def lying(name: str, task: str, *rest: Any) -> OpResult:
            outputs, numbers = run(name, task, *rest)
            return outputs | ({"result": garbled} if (name, task) == (op, "agent-1") else {}), numbers

        real.run = lying
        return real, costs

    with pytest.raises(JobFailed, match=words):
        run_local(job_from(spec({})), backend=backend)


@pytest.mark.parametrize("mix", ["vdn", "team"])
def test_networks_that_diverge_end_the_job_with_advice(mix: str):
    with pytest.raises(JobFailed, match=r"lower train\.lr"):
        run_local(job_from(spec({"mix": mix}, train={"rounds": 30, "batch_size": 8, "lr": 1e6})))


SUMMED, MIXED = (
    replace(scenario, job={**scenario.job, "train": {**scenario.job["train"], "rounds": 8}})
    for scenario in chaos.MARL_TEAMS[:2]
)
DISTURBED = [
    (
        MIXED,
        [
            Fault(9.0, "kill_worker", "node-2"),
            Fault(15.0, "kill_worker", "cloud-1"),
            Fault(20.0, "kill_worker", "cloud-2"),
        ],
        True,
    ),
    (SUMMED, [Fault(9.0, "drain", "node-2", 100.0)], False),
    (SUMMED, [Fault(7.0, "drain", "cloud-1", 5.0), Fault(14.0, "drain", "cloud-2", 100.0)], True),
    (MIXED, [Fault(9.0, "drain", "cloud-1", 5.0), Fault(16.0, "drain", "cloud-2", 100.0)], False),
]


@pytest.mark.parametrize(("scenario", "faults", "whole"), tiered_cases(DISTURBED, 2, 2))
def test_faults_do_not_change_the_result_unless_a_task_with_a_replay_buffer_moves(
    scenario: chaos.Scenario, faults: list[Fault], whole: bool
):
    outcome = chaos.play(1, Schedule(faults), scenario)[0]
    assert (outcome.violations, outcome.whole) == ((), whole)


def test_the_oracle_detects_a_replay_buffer_that_is_out_of_step():
    class Shifted(MarlTeamOracle):
        def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
            if (op, task) == ("remember", "agent-1"):
                inputs["lived"].observations.reverse()
            return super().run(op, task, inputs, params)

    oracles: list[MarlTeamOracle] = []

    def backend(job: JobFile, *slots: Any) -> Any:
        oracles.append(Shifted(job, *slots))
        return oracles[-1], torch_backend(job, *slots)[1]

    run_local(job_from(spec({})), backend=backend)
    assert "agent-1 draws other transitions of round 1 than were played" in oracles[-1].violations
