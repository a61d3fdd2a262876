"""The ops of the world: one episode in each copy of the environment, step by step. Imports no torch."""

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
from fog_learning.research.environments.base import Environment, Observed, Stepped
from fog_learning.research.environments.episodes import sums_of
from fog_learning.research.environments.opening import open_environment
from fog_learning.research.environments.settings import EnvironmentSettings
from fog_learning.research.marl.ops.payloads import action_type, unpacked
from fog_learning.research.marl.plan import TeamPlan, team_plan


@dataclass(slots=True)
class Playing:
    """An open environment, and the episodes of one round so far."""

    plan: TeamPlan
    settings: EnvironmentSettings
    environment: Environment
    first: Observed | None = None
    steps: list[Stepped] = field(default_factory=list)


def episode_seeds(plan: TeamPlan, seed: int, number: int) -> list[int]:
    """Of the round with this number: the exploring episodes, then the rated ones."""
    exploring, rated = stream("episodes", seed, number), stream("rated episodes", seed)
    return [*exploring.randint(2**31, size=plan.episodes).tolist(), *rated.randint(2**31, size=plan.rated_episodes).tolist()]


def opened(backend: JobBackend, number: int = 1) -> Playing:
    """For the round with this number. ConfigError or Refused if the job's environment cannot be opened here, or does not fit the job's model."""
    plan, model = team_plan(backend.job), backend.job.model
    settings = plan.environment_in(number)
    environment = open_environment(settings, plan.agents, plan.joint, backend.allow_models)
    spaces = environment.spaces
    if (spaces.observation, spaces.actions) != (tuple(model["input_shape"]), model["classes"]):
        raise ConfigError(
            f"{plan.environment.title} has observations of shape {list(spaces.observation)} and {spaces.actions} actions, the model takes "
            f"{list(model['input_shape'])} and has {model['classes']} outputs; set model.input_shape: {list(spaces.observation)} and model.classes: "
            f"{spaces.actions}"
        )
    return Playing(plan, settings, environment)


def try_world(backend: JobBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """Errors as `opened`. No episode begins, because a real environment might move."""
    opened(backend)
    return {}, {}


def begin_episodes(backend: JobBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """Begin the episodes of `round` in `playing`, in place. result: each slot's observations, float32 (copies, …)."""
    playing, number = inputs["playing"], int(numbers["round"])
    if playing is None or (playing.plan.layouts > 1 and playing.settings != playing.plan.environment_in(number)):
        playing = opened(backend, number)
    playing.first, playing.steps = playing.environment.reset(episode_seeds(playing.plan, backend.job.seed, number)), []
    return {"playing": playing, "result": _by_slot(playing.first)}, {}


def step_episodes(backend: JobBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """One step of `playing`, in place. argument: each slot's actions. result: as of `begin_episodes`.

    After the last step, result: a report for each slot and one for the mixer (fog_learning.research.marl.ops.replay); transitions: of the exploring
    episodes; return, served: of the rated ones. OpError for actions that the environment does not have, and for its own errors.
    """
    playing: Playing = inputs["playing"]
    count, shape = playing.environment.spaces.actions, (playing.plan.copies,)
    moves = [unpacked(content, action_type(count), shape, f"the actions of agent-{slot}") for slot, content in enumerate(inputs["argument"])]
    actions = np.stack(moves, axis=1, dtype=np.int64)
    if actions.max() >= count:
        raise OpError(f"agent-{actions.max(axis=0).argmax()} chose action {actions.max()}, the environment has 0 to {count - 1}")
    playing.steps.append(step := playing.environment.step(actions))
    if not (step.terminated | step.truncated).all():
        return {"result": _by_slot(step.observed)}, {}
    lengths: Array = 1 + np.array([~(each.terminated | each.truncated) for each in playing.steps], np.int64).sum(axis=0)
    rated = sums_of(playing.steps, slice(playing.plan.episodes, None))
    told = {"transitions": float(lengths[: playing.plan.episodes].sum()), **rated.numbers()}
    return {"result": _reports(playing, lengths)}, told


def _by_slot(observed: Observed) -> tuple[bytes, ...]:
    return tuple(own.tobytes() for own in observed.observations.swapaxes(0, 1))


def _reports(playing: Playing, lengths: Array) -> tuple[bytes, ...]:
    plan, steps, last = playing.plan, playing.steps, playing.steps[-1]
    assert playing.first is not None

    def report(seen: list[Array], rewards: list[Array]) -> bytes:
        arrays = {"seen": np.stack(seen), "rewards": np.stack(rewards)}
        ends = {"lengths": lengths[: plan.episodes], "terminal": last.terminated[: plan.episodes]}
        return bytes(Arrays({**{name: array[:, : plan.episodes] for name, array in arrays.items()}, **ends}).encode())

    team = [step.team for step in steps]
    own = [getattr(step, plan.reward) for step in steps] if plan.mix == "independent" else []
    agents = [report([last.observed.observations[:, slot]], [each[:, slot] for each in own] or team) for slot in range(plan.slots)]
    return (*agents, report([playing.first.state, *(step.observed.state for step in steps)], team) if plan.mix == "qmix" else b"")
