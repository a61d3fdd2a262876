"""Meta-learned initialisations of a team: Reptile against plain torch, a run with faults, a job that starts from the
result, and invalid settings.
"""

from __future__ import annotations

from copy import deepcopy
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fog_common.errors import ConfigError, JobFailed
from fog_common.runtime.delivery.consent_gate import RowPermissions
from fog_common.runtime.machine import Finish
from fog_learning.environments.settings import UavSettings
from fog_learning.environments.uav import UavField
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.methods.marl.ops.playing import episode_seeds
from fog_learning.methods.marl.ops.replay import sample_batch_ids
from fog_learning.methods.marl.plan import team_settings_of
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.direct_calls import DirectTasks
from fog_sim.links import PRESETS
from fog_sim.local import run_local
from fog_sim.world import Simulation
from support.few import tiered_cases
from support.reference_team import ReferenceTeam, State, TeamRun

FIELD: dict[str, Any] = {"steps": 3, "side": 5, "layout": 7}
PLAIN = {"meta": None, "layouts": 1}


def job(rounds: int = 9, **keys: Any) -> JobFile:
    """Three trials of three rounds on two layouts; a round has 12 transitions, and the target network is copied within
    a trial's last one.
    """
    method = {
        "name": "marl",
        "agents": 2,
        "environment": {"name": "uav", **FIELD},
        "episodes": 4,
        "rated_episodes": 1,
        "updates": 2,
    }
    method |= {"target_every": 3, "layouts": 2, "meta": {"rounds": 3, "step": 0.25}, **keys}
    train = {"rounds": rounds, "batch_size": 8, "optimizer": "adam", "lr": 0.01, "dtype": "float64"}
    return job_from(
        {"name": "team", "method": method, "model": {"name": "mlp", "hidden": [8]}, "train": train, "seed": 3}
    )


@cache
def team_run(mix: str, share: bool) -> TeamRun:
    return TeamRun(job(mix=mix, share=share))


def starts_of(world: Simulation, share: bool) -> list[bytes]:
    """The files of the result, by slot."""
    coordinator = world.coordinator
    return (
        [coordinator.results["team"]] * 2
        if share
        else [bytes(coordinator.files.contents[own["digest"]]) for own in world.status("team")["own_models"]]
    )


def reptile(run: TeamRun) -> list[State]:
    one = ReferenceTeam(run, textbook=True)
    start = deepcopy(one.networks)
    for trial in range(3):
        one.networks, one.targets = deepcopy(start), deepcopy(start).requires_grad_(False)
        adam, done = torch.optim.Adam(one.networks.parameters(), lr=0.01), 0
        for number in (3 * trial + 2, 3 * trial + 3):
            for ids in sample_batch_ids(3, number, 36 * trial, 12 * (number - 1), 2, 8):
                adam.zero_grad()
                torch.autograd.backward(
                    one._losses({task: rows.select(torch.from_numpy(ids)) for task, rows in one.transitions.items()})
                )
                adam.step()
                if (done := done + 1) == 3:
                    one.targets.load_state_dict(one.networks.state_dict())
            if one.plan.share:
                one._average()
        for task in one.agents:
            for before, after in zip(start[task].parameters(), one.networks[task].parameters(), strict=True):
                before.data.lerp_(after.data, 0.25)
    return [start[task].state_dict() for task in one.agents]


@pytest.mark.parametrize(
    ("mix", "share"), tiered_cases([("vdn", False), ("qmix", True), ("team", True), ("qmix", False)], 2, 2)
)
def test_the_result_is_the_initialisation_that_reptile_gives_in_one_process(mix: str, share: bool):
    run = team_run(mix, share)
    starts = [dict(run.backend.decode(content)) for content in starts_of(run.world, share)]
    torch.testing.assert_close(starts, reptile(run), rtol=0, atol=1e-10)
    assert [record["updates"] for record in run.status["history"]] == [0, 2, 2] * 3
    assert [record["explore"] for record in run.status["history"]] == pytest.approx([1, 1 - 0.95 / 1.5, 0.05] * 3)


def test_successive_trials_alternate_between_the_layouts():
    run = team_run("vdn", False)
    for number, layout in enumerate([7, 7, 7, 8, 8, 8, 7, 7, 7], 1):
        field, entries = (
            UavField(UavSettings(**FIELD | {"layout": layout}), 2),
            [run.entries[f"agent-{slot}"][number - 1] for slot in range(2)],
        )
        field.reset(episode_seeds(team_settings_of(run.job), 3, number)[:4])
        rewards = [field.step(actions).team for actions in np.stack([entry["actions"] for entry in entries], 2)]
        assert np.array_equal(entries[0]["rewards"], rewards) and np.any(rewards)


def test_without_meta_each_round_has_the_next_layout_and_one_replay_holds_all():
    pooled = job(4, meta=None, layouts=3)
    assert [team_settings_of(pooled).environment_for_round(number) for number in (1, 2, 3, 4)] == [
        UavSettings(**FIELD | {"layout": at}) for at in (7, 8, 9, 7)
    ]
    assert [record.numbers["replay"] for record in run_local(pooled).history] == [0, 12, 24, 36]


@pytest.mark.parametrize(
    ("mix", "share", "task"),
    tiered_cases([("vdn", False, "agent-1"), ("qmix", True, "mixer"), ("qmix", True, "agent-0")], 1, 1),
)
def test_killing_a_task_around_each_reptile_step_changes_no_bit(mix: str, share: bool, task: str):
    """While the start moves, in the first update of the next trial, and while the start moves again."""
    kill_at_ops = ["move_start", "mix" if task == "mixer" else "learn", "move_start"]

    def opened(*arguments: Any) -> Any:
        backend: Any
        backend, costs = torch_backend(*arguments)
        backend.run = partial(watched, backend.run)
        return backend, costs

    def watched(run: Any, op: str, runner: str, *arguments: Any) -> Any:
        if runner == task and kill_at_ops[:1] == [op] and (op == "move_start" or seen.count("move_start") > 1):
            kill_at_ops.pop(0)
            node = next(each["node"] for each in world.status("team")["tasks"] if each["task"] == task)
            world.kernel.after(0.0, world.nodes[node].kill_worker)
        seen.extend([op] * (runner == task))
        return run(op, runner, *arguments)

    seen: list[str] = []
    world, undisturbed = Simulation(2, PRESETS["lan"], opened), team_run(mix, share)
    status = world.run(world.submit(job_spec(undisturbed.job)), 600.0)
    assert status["state"] == "finished" and not kill_at_ops and seen.count("move_start") > 3
    assert starts_of(world, share) == starts_of(undisturbed.world, share)
    assert [record["return"] for record in status["history"]] == [
        record["return"] for record in undisturbed.status["history"]
    ]


@pytest.mark.parametrize("share", [False, True])
def test_a_job_that_is_stopped_within_a_trial_gives_the_last_initialisation(share: bool):
    stopped = job(share=share)
    backend = torch_backend(stopped, {}, 2)[0]
    peers = team_run("vdn", False).world.coordinator.core.job_table["team"].job.assignments  # type: ignore[union-attr]
    results = {}

    def closed(number: int) -> None:
        [end] = [each for each in deepcopy(tasks.machines["mixer"]).stop("time", (), 0.0) if isinstance(each, Finish)]
        task, ref = (
            ("mixer", end.refs.get("weights"))
            if share
            else ("agent-0", tasks.machines["agent-0"].personalised_model(None))
        )
        results[number] = end.why or (ref and bytes(backend.encode(tasks.refs.value(task, ref))))

    tasks = DirectTasks(
        stopped,
        backend,
        [assignment.peer() for assignment in peers],
        "mixer",
        RowPermissions(stopped.privacy.share_samples, {}),
        closed,
    )
    tasks.run()
    assert "no trial has finished" in str(results[2])
    assert results[3] == results[5] != results[6]


def test_each_agent_of_a_later_job_begins_with_its_own_initialisation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    run = team_run("vdn", False)
    starts = starts_of(run.world, False)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    (tmp_path / "north.safetensors").write_bytes(starts[0])
    further = job(2, **PLAIN, updates=1, starts=["north", "south"])
    with pytest.raises(JobFailed, match=r"agent-1 .*method\.starts: south not found"):
        run_local(further)
    (tmp_path / "south.safetensors").write_bytes(starts[1])
    ends = run_local(further).own
    away = [
        [
            max(float((ends[slot][name] - tensor).abs().max()) for name, tensor in run.backend.decode(start).items())
            for start in starts
        ]
        for slot in ends
    ]
    assert (np.array(away) <= 0.01).tolist() == [
        [True, False],
        [False, True],
    ]  # Adam's first step is at most the learning rate.


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"environment": {"name": "blocks"}}, "method.meta: environment blocks has no layouts"),
        ({"environment": {"name": "blocks"}, "meta": None}, "method.layouts: environment blocks has no layouts"),
        ({"layouts": 1}, "set their number in method.layouts"),
        ({"layouts": 4}, "9 rounds reach only 3 of 4 layouts"),
        ({"layouts": 10, "meta": None}, "9 rounds reach only 9 of 10 layouts"),
        ({"rounds": 10}, "the last 1 of 10 rounds would not finish a trial of 3 .* set it to 12"),
        ({"episodes": 1}, "method.meta.rounds: the rounds before the last play at most 6 transitions"),
        ({"meta": {"rounds": 3, "step": 0}}, "step"),
        ({"starts": ["a"]}, "1 names for 2 agents"),
        ({"starts": ["a", "../b"]}, "starts"),
        ({"starts": ["a", "b"], "share": True}, "one network; name its initial weights in model.weights"),
    ],
)
def test_keys_that_cannot_work_are_refused(keys: dict[str, Any], text: str):
    with pytest.raises(ConfigError, match=text):
        job(**keys)
