"""Plays the episodes of a round of multi-agent Q-learning, in parallel and step by step.

This code runs for the world, the participant of the job that owns the environment. Exploring episodes fill the replay
buffers, and evaluation episodes ("rated") give the reported return.

The ops pass their WorldState on as `playing`. This module does not import torch.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fog_common.errors import ConfigError, OpError
from fog_learning.core.array_backend import JobBackend
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.data.random_streams import stream
from fog_learning.environments.base import Environment, Observed, Stepped
from fog_learning.environments.episodes import sum_episodes
from fog_learning.environments.opening import open_environment
from fog_learning.environments.settings import EnvironmentSettings
from fog_learning.methods.marl.ops.payloads import action_dtype, unpack_array
from fog_learning.methods.marl.plan import TeamPlan, team_settings_of


@dataclass(slots=True)
class WorldState:
    """An open environment, and the episodes of one round so far."""

    plan: TeamPlan
    settings: EnvironmentSettings
    environment: Environment
    first_observed: Observed | None = None
    steps: list[Stepped] = field(default_factory=list)


def episode_seeds(plan: TeamPlan, seed: int, round_number: int) -> list[int]:
    """Return the seeds of a round: first those of the exploring episodes, then those of the evaluation episodes."""
    exploration_rng = stream("episodes", seed, round_number)
    evaluation_rng = stream("rated episodes", seed)
    return [
        *exploration_rng.randint(2**31, size=plan.episodes).tolist(),
        *evaluation_rng.randint(2**31, size=plan.rated_episodes).tolist(),
    ]


def open_world(backend: JobBackend, round_number: int = 1) -> WorldState:
    """Open the job's environment for this round.

    Raise ConfigError if it cannot be opened or does not fit the job's model, and Refused if this node forbids it.
    """
    plan = team_settings_of(backend.job)
    model = backend.job.model
    settings = plan.environment_for_round(round_number)
    # With `is_joint` one network acts for all agents. `allow_models` lists the modules that this node may import.
    environment = open_environment(settings, plan.agents, plan.is_joint, backend.allow_models)
    spaces = environment.spaces
    if (spaces.observation, spaces.actions) != (tuple(model["input_shape"]), model["classes"]):
        raise ConfigError(
            f"{plan.environment.title} has observations of shape {list(spaces.observation)} and {spaces.actions} "
            f"actions, the model takes {list(model['input_shape'])} and has {model['classes']} outputs; "
            f"set model.input_shape: {list(spaces.observation)} and model.classes: {spaces.actions}"
        )
    return WorldState(plan, settings, environment)


def try_world(backend: JobBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Dry-run `open_world`. No episode is begun, because an environment may control something real."""
    open_world(backend)
    return {}, {}


def begin_episodes(backend: JobBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Begin the episodes of `round`. The `result` is each slot's observations, as float32 (episodes, …)."""
    world_state = inputs["playing"]
    round_number = int(params["round"])
    # With several layouts (variants of the environment), this round may need another one than the last round did.
    if world_state is None or (
        world_state.plan.layouts > 1 and world_state.settings != world_state.plan.environment_for_round(round_number)
    ):
        world_state = open_world(backend, round_number)
    world_state.first_observed = world_state.environment.reset(
        episode_seeds(world_state.plan, backend.job.seed, round_number)
    )
    world_state.steps = []
    return {"playing": world_state, "result": _observations_by_slot(world_state.first_observed)}, {}


def step_episodes(backend: JobBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Take one step in place with each slot's actions in `argument`. The `result` is each slot's next observations.

    After the last step, `result` instead has a report for each slot and one for the mixer (see `replay.py`). The
    metrics then give the `transitions` of the exploring episodes, and for the evaluation episodes the `return` and the
    fraction of the simulated users' requests that were `served`.

    Raise OpError for an action that the environment does not have, or if the environment fails.
    """
    world_state: WorldState = inputs["playing"]
    action_count = world_state.environment.spaces.actions
    shape = (world_state.plan.parallel_episodes,)
    actions_by_slot = [
        unpack_array(content, action_dtype(action_count), shape, f"the actions of agent-{slot}")
        for slot, content in enumerate(inputs["argument"])
    ]
    actions = np.stack(actions_by_slot, axis=1, dtype=np.int64)
    if actions.max() >= action_count:
        raise OpError(
            f"agent-{actions.max(axis=0).argmax()} chose action {actions.max()}, "
            f"the environment has 0 to {action_count - 1}"
        )
    step = world_state.environment.step(actions)
    world_state.steps.append(step)
    if not (step.terminated | step.truncated).all():
        return {"result": _observations_by_slot(step.observed)}, {}
    is_running_after_step = [~(stepped.terminated | stepped.truncated) for stepped in world_state.steps]
    lengths: Array = 1 + np.array(is_running_after_step, np.int64).sum(axis=0)
    evaluation_sums = sum_episodes(world_state.steps, slice(world_state.plan.episodes, None))
    metrics = {"transitions": float(lengths[: world_state.plan.episodes].sum()), **evaluation_sums.to_metrics()}
    return {"result": _episode_reports(world_state, lengths)}, metrics


def _observations_by_slot(observed: Observed) -> tuple[bytes, ...]:
    return tuple(observations.tobytes() for observations in observed.observations.swapaxes(0, 1))


def _episode_reports(world_state: WorldState, lengths: Array) -> tuple[bytes, ...]:
    """Return each slot's report of the exploring episodes, and last the mixer's, which is empty without QMIX.

    A report has the rewards, how the episodes ended, and as `seen` the observations that its receiver still lacks. An
    agent lacks only the last ones, and the mixer needs the global state of every step.
    """
    plan = world_state.plan
    steps = world_state.steps
    last_step = world_state.steps[-1]
    assert world_state.first_observed is not None

    def encode_report(observations: list[Array], rewards: list[Array]) -> bytes:
        arrays = {"seen": np.stack(observations), "rewards": np.stack(rewards)}
        episode_ends = {"lengths": lengths[: plan.episodes], "terminal": last_step.terminated[: plan.episodes]}
        exploring_arrays = {name: array[:, : plan.episodes] for name, array in arrays.items()}
        return bytes(Arrays({**exploring_arrays, **episode_ends}).encode())

    team_rewards = [step.team for step in steps]

    def rewards_of(slot: int) -> list[Array]:
        if plan.mix == "independent":
            # `plan.reward` is "own" (what the agent would earn alone) or "split" (its part of the team's reward).
            return [getattr(step, plan.reward)[:, slot] for step in steps]
        return team_rewards

    agent_reports = [
        encode_report([last_step.observed.observations[:, slot]], rewards_of(slot)) for slot in range(plan.slots)
    ]
    mixer_report = b""
    if plan.mix == "qmix":
        states = [world_state.first_observed.state, *(step.observed.state for step in steps)]
        mixer_report = encode_report(states, team_rewards)
    return (*agent_reports, mixer_report)
