"""A team over simulated nodes against the same networks in one process, on the transitions that the nodes have
recorded.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
import pytest
import torch

from fog_learning.environments.opening import open_environment
from fog_learning.methods.marl.ops.playing import episode_seeds
from fog_learning.methods.marl.plan import team_settings_of
from fog_learning.training.backends.dense import DenseNetwork
from fog_learning.validation.job_reader import job_from
from fog_sim.local import run_local
from support.few import tiered_cases
from support.reference_team import ReferenceTeam, TeamRun

ENVIRONMENT = {"name": "uav", "steps": 6}


@cache
def team_run(mix: str, dtype: str = "float32", updates: int = 25, batch_size: int = 128, **more: Any) -> TeamRun:
    """Four rounds with updates. The replay wraps, and the target networks are copied in the middle of rounds."""
    method = {
        "name": "marl",
        "mix": mix,
        "agents": 3,
        "environment": ENVIRONMENT,
        "episodes": 24,
        "rated_episodes": 2,
        "updates": updates,
    }
    method |= {"replay": 300, "target_every": updates + 2, **more}
    train = {"rounds": 5, "batch_size": batch_size, "optimizer": "adam", "lr": 0.001, "dtype": dtype}
    return TeamRun(
        job_from(
            {"name": "team", "method": method, "model": {"name": "mlp", "hidden": [64, 64]}, "train": train, "seed": 3}
        )
    )


def same(ours: dict[str, torch.Tensor], theirs: dict[str, torch.Tensor]) -> bool:
    return ours.keys() == theirs.keys() and all(torch.equal(ours[name], theirs[name]) for name in ours)


@pytest.mark.parametrize(
    ("mix", "dtype"), tiered_cases([(mix, dtype) for dtype in ("float32", "float64") for mix in ("vdn", "qmix")], 2, 2)
)
def test_after_each_update_all_networks_have_the_bits_of_one_process(mix: str, dtype: str):
    run = team_run(mix, dtype)
    losses = []
    for index, step in enumerate(ReferenceTeam(run, textbook=False).updates()):
        assert step.states.keys() == run.states.keys()
        assert all(same(run.states[task][index], state) for task, state in step.states.items()), index
        losses.append(step.loss)
    assert len(losses) == 100 and losses == pytest.approx(run.losses, rel=4 * torch.finfo(run.backend.dtype).eps, abs=0)
    assert not same(run.states["agent-0"][-1], run.states["agent-1"][-1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mix", "dtype"), tiered_cases([(mix, dtype) for dtype in ("float32", "float64") for mix in ("vdn", "qmix")], 2, 2)
)
def test_the_losses_of_100_updates_are_those_of_the_textbook(mix: str, dtype: str):
    run = team_run(mix, dtype)
    losses = [step.loss for step in ReferenceTeam(run, textbook=True).updates()]
    assert len(losses) == 100 and run.losses == pytest.approx(losses, rel=1e-5 if dtype == "float32" else 1e-9, abs=0)


ALONE = [("team", {}), ("independent", {"reward": "split"}), ("single", {}), ("independent", {"reward": "own"})]


@pytest.mark.parametrize(("mix", "more"), tiered_cases(ALONE, 1, 3))
def test_agents_that_learn_alone_have_the_bits_of_one_process_after_each_round(mix: str, more: dict[str, str]):
    run = team_run(mix, updates=3, batch_size=20, **more)
    losses = []
    for done, step in enumerate(ReferenceTeam(run, textbook=False).updates(), 1):
        assert done % 3 or all(same(run.states[task][done // 3 - 1], state) for task, state in step.states.items())
        losses.append(step.loss)
    assert [record["loss"] for record in run.status["history"][1:]] == pytest.approx(
        np.reshape(losses, (4, 3)).mean(1), rel=1e-6
    )


def test_episodes_that_end_at_different_steps_give_the_bits_of_one_process():
    pytest.importorskip("gymnasium")
    method = {
        "name": "marl",
        "mix": "qmix",
        "agents": 1,
        "environment": {"name": "gymnasium", "id": "CartPole-v1", "steps": 16},
    }
    method |= {"episodes": 8, "rated_episodes": 1, "updates": 5}
    model, train = (
        {"name": "mlp", "hidden": [8], "input_shape": [4], "classes": 2},
        {"rounds": 3, "batch_size": 64, "optimizer": "adam"},
    )
    run = TeamRun(job_from({"name": "pole", "method": method, "model": model, "train": train}))
    first = run.entries["agent-0"][0]
    assert len(set(first["lengths"])) > 1 and set(first["terminal"]) == {True, False}
    *_, last = ReferenceTeam(run, textbook=False).updates()
    assert all(same(run.states[task][-1], last.states[task]) for task in ("agent-0", "mixer"))


@pytest.mark.slow
@pytest.mark.parametrize("mix", tiered_cases(["vdn", "team", "qmix"], 1, 1))
def test_agents_that_share_end_with_the_mean_network_of_one_process(mix: str):
    run = team_run(mix, "float64", updates=3, batch_size=20, share=True)
    one = ReferenceTeam(run, textbook=True)
    assert len(list(one.updates())) == 12
    torch.testing.assert_close(
        dict(run.backend.decode(run.world.coordinator.results["team"])),
        one.networks["agent-0"].state_dict(),
        rtol=0,
        atol=1e-12,
    )


@pytest.mark.parametrize(("mix", "more"), tiered_cases([("qmix", {}), *ALONE], 2, 3))
def test_the_logs_hold_what_the_environment_gives_for_the_recorded_actions(mix: str, more: dict[str, str]):
    run = team_run(mix, "float32") if mix == "qmix" else team_run(mix, updates=3, batch_size=20, **more)
    plan = team_settings_of(run.job)
    environment = open_environment(plan.environment, plan.agents, plan.is_joint)
    for number in (1, 5):
        entries = {task: each[number - 1] for task, each in run.entries.items()}
        agents = [entries[f"agent-{slot}"] for slot in range(plan.slots)]
        first = environment.reset(episode_seeds(plan, run.job.seed, number)[: plan.episodes])
        steps = [
            environment.step(actions) for actions in np.stack([entry["actions"] for entry in agents], 2, dtype=np.int64)
        ]
        observed = [first, *(step.observed for step in steps)]
        for slot, entry in enumerate(agents):
            assert np.array_equal(entry["seen"], [each.observations[:, slot] for each in observed])
            assert np.array_equal(
                entry["rewards"], [getattr(step, more["reward"])[:, slot] if more else step.team for step in steps]
            )
            assert np.array_equal(entry["terminal"], steps[-1].terminated) and entry["rewards"].any()
        if mix == "qmix":
            assert np.array_equal(entries["mixer"]["seen"], [each.state for each in observed])
            assert np.array_equal(entries["mixer"]["rewards"], [step.team for step in steps])


@pytest.mark.parametrize("mix", tiered_cases(["vdn", "qmix"], 1, 1))
def test_a_local_run_has_the_bits_of_the_simulator(mix: str):
    run = team_run(mix, "float32")
    local = run_local(run.job)
    assert all(same(local.own[slot], run.states[f"agent-{slot}"][-1]) for slot in range(3))
    assert [record.numbers["return"] for record in local.history] == [
        record["return"] for record in run.status["history"]
    ]


def test_a_model_that_needs_autograd_has_the_same_bits(monkeypatch: pytest.MonkeyPatch):
    run = team_run("vdn", updates=3, batch_size=20)
    monkeypatch.setattr(DenseNetwork, "from_module", lambda module: None)
    local = run_local(run.job)
    assert all(same(local.own[slot], run.states[f"agent-{slot}"][-1]) for slot in range(3))
