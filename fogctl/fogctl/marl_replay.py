"""Plays episodes with the policies that a multi-agent reinforcement learning (MARL) job has trained.

It implements `fogctl replay`, which reads the job's downloaded result: JOB.json and the weights next to it. The job's
`TeamPlan` holds its MARL settings, such as the algorithm (`mix`). Only `uav`, the environment with drones, can be
animated. This module imports torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

import fog_learning
from fog_common.errors import ConfigError, explain_os_error
from fog_common.wire.api.slots import PersonalisedModelInfo
from fog_common.wire.text import printable
from fog_learning.core.registry import plan_of
from fog_learning.environments.animation.files import check_format, write_flight
from fog_learning.environments.animation.flight import record_flight
from fog_learning.environments.episodes import ActingPolicy, play_episodes
from fog_learning.environments.greedy import greedy_policy
from fog_learning.environments.opening import open_environment
from fog_learning.environments.settings import UavSettings
from fog_learning.environments.spaces import Spaces
from fog_learning.job.sections import JobFile
from fog_learning.methods.marl.plan import TeamPlan
from fogctl.show.output import align_columns


class _Status(Struct):
    """The part of the job's final status that is read here."""

    spec: JobFile
    own_models: list[PersonalisedModelInfo] | None = None
    """The network that each node has trained, unless the agents share one."""


class _Result(Struct):
    """The part of JOB.json that is read here."""

    status: _Status


def replay_episodes(
    result_file: Path, seeds: Sequence[int], animation_file: Path | None, allow_models: Sequence[str]
) -> tuple[dict[str, Any], list[str]]:
    """Play one greedy episode for each seed, and return the data for --json and the lines for the terminal.

    If `animation_file` is given, an animation of the first episode is written to it.

    Raises:
        ConfigError: The file is not a complete multi-agent result, or the animation cannot be made.
        Refused: The job needs custom code that is not on the user's allow-list, `allow_models`.
    """
    status = _read_status(result_file)
    _, plan = plan_of(status.spec)
    if not isinstance(plan, TeamPlan):
        raise ConfigError(f"{result_file}: its job has no agents that act; `fogctl predict` runs its model")
    settings = plan.environment
    if animation_file is not None:
        check_format(animation_file.suffix)
        if not isinstance(settings, UavSettings):
            raise ConfigError(
                f"--out: only uav has an animation, the job's environment is {settings.title}; leave the option out"
            )
    # `is_joint` means that a single network chooses the actions of all agents together.
    environment = open_environment(settings, plan.agents, plan.is_joint, allow_models)
    policy = _load_policy(result_file, status, plan, environment.spaces, allow_models)
    episode_totals = play_episodes(environment, policy, seeds)
    data = {
        "job": status.spec.name,
        "episodes": len(seeds),
        "seed": seeds[0],
        **episode_totals.to_metrics(),
        "returns": episode_totals.returns.tolist(),
    }
    lowest_return, highest_return = episode_totals.returns.min(), episode_totals.returns.max()
    rows = [
        ("episodes", f"{len(seeds)} of {settings.title}, from seed {seeds[0]}"),
        ("return of the team", f"{data['return']:.4f} (from {lowest_return:.4g} to {highest_return:.4g})"),
    ]
    if "served" in data:  # the fraction of the ground users' requests that the drones have served
        rows.append(("served fraction", f"{data['served']:.4f}"))
    if animation_file is not None and isinstance(settings, UavSettings):
        flight = record_flight(settings, plan.agents, policy, seeds[0], plan.is_joint)
        title = printable(f"{status.spec.name}: {plan.mix}, episode of seed {seeds[0]}")
        with explain_os_error(f"--out: {animation_file} cannot be written"):
            data["animation"] = str(write_flight(flight, title, animation_file))
        rows.append(("animation", str(animation_file)))
    return data, align_columns(rows)


def _read_status(result_file: Path) -> _Status:
    try:
        return msgspec.json.decode(result_file.read_bytes(), type=_Result).status
    except OSError as error:
        raise ConfigError(f"{result_file} cannot be read: {error.strerror}") from None
    except (msgspec.MsgspecError, RecursionError, UnicodeError):
        raise ConfigError(
            f"{result_file} is not the result of a job; give JOB.json as `fogctl job result` wrote it"
        ) from None


def _load_policy(
    result_file: Path, status: _Status, plan: TeamPlan, spaces: Spaces, allow_models: Sequence[str]
) -> ActingPolicy:
    """Load the network of each slot (an agent's numbered place in the team), and return their greedy policy."""
    if plan.share:  # all agents use the job's one network, which belongs to no node
        node_by_slot = dict.fromkeys(range(plan.slots), "")
    else:
        # A model without a digest is missing from the result's files.
        node_by_slot = {model.slot: model.node for model in status.own_models or () if model.digest}
    if missing_slots := [str(slot) for slot in range(plan.slots) if slot not in node_by_slot]:
        raise ConfigError(
            f"{result_file} lacks the network of agent {', '.join(missing_slots)}; "
            "`fogctl job result` shows why, and a team can only play with all its agents"
        )
    networks = [
        fog_learning.load(result_file.with_suffix(".safetensors"), node_by_slot[slot], allow_models)
        for slot in range(plan.slots)
    ]
    # Compare each network's input shape and number of outputs with the environment's observations and actions.
    if any((network.shape, network.card.outputs) != (spaces.observation, spaces.actions) for network in networks):
        raise ConfigError(
            f"the models beside {result_file} do not fit {plan.environment.title} as it is here; fetch the result again"
        )
    return greedy_policy(networks)
