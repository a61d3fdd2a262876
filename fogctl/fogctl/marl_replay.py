"""The agents of a job's result, playing in their environment. Imports torch."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

import fog_learning
from fog_common.errors import ConfigError
from fog_common.wire.api.slots import OwnModelShown
from fog_common.wire.text import printable
from fog_learning.core.registry import plan_of
from fog_learning.job.sections import JobFile
from fog_learning.research.environments.animation.files import check_format, write_flight
from fog_learning.research.environments.animation.flight import record_flight
from fog_learning.research.environments.episodes import ActingPolicy, play_episodes
from fog_learning.research.environments.greedy import greedy_policy
from fog_learning.research.environments.opening import open_environment
from fog_learning.research.environments.settings import UavSettings
from fog_learning.research.environments.spaces import Spaces
from fog_learning.research.marl.plan import TeamPlan
from fogctl.show.output import aligned


class _Status(Struct):
    spec: JobFile
    own_models: list[OwnModelShown] | None = None


class _Result(Struct):
    """The part of JOB.json that is read here."""

    status: _Status


def replayed(result: Path, seeds: Sequence[int], out: Path | None, allowed: Sequence[str]) -> tuple[dict[str, Any], list[str]]:
    """(data of --json, lines for a person) of one greedy episode for each seed. out: the file for an animation of the first.

    ConfigError: not the whole result of a team, or an animation that cannot be made. Refused: code that is not allowed.
    """
    status = _read(result)
    plan = plan_of(status.spec)[1]
    if not isinstance(plan, TeamPlan):
        raise ConfigError(f"{result}: its job has no agents that act; `fogctl predict` runs its model")
    settings = plan.environment
    if out is not None:
        check_format(out.suffix)
        if not isinstance(settings, UavSettings):
            raise ConfigError(f"--out: only uav has an animation, the job's environment is {settings.title}; leave the option out")
    environment = open_environment(settings, plan.agents, plan.joint, allowed)
    policy = _policy(result, status, plan, environment.spaces, allowed)
    sums = play_episodes(environment, policy, seeds)
    data = {"job": status.spec.name, "episodes": len(seeds), "seed": seeds[0], **sums.numbers(), "returns": sums.returns.tolist()}
    rows = [("episodes", f"{len(seeds)} of {settings.title}, from seed {seeds[0]}")]
    rows.append(("return of the team", f"{data['return']:.4f} (from {sums.returns.min():.4g} to {sums.returns.max():.4g})"))
    rows += [("served fraction", f"{data['served']:.4f}")] if "served" in data else []
    if out is not None and isinstance(settings, UavSettings):
        flight = record_flight(settings, plan.agents, policy, seeds[0], plan.joint)
        try:
            data["animation"] = str(write_flight(flight, printable(f"{status.spec.name}: {plan.mix}, episode of seed {seeds[0]}"), out))
        except OSError as error:
            raise ConfigError(f"--out: {out} cannot be written: {error.strerror}") from None
        rows.append(("animation", str(out)))
    return data, aligned(rows)


def _read(result: Path) -> _Status:
    try:
        return msgspec.json.decode(result.read_bytes(), type=_Result).status
    except OSError as error:
        raise ConfigError(f"{result} cannot be read: {error.strerror}") from None
    except (msgspec.MsgspecError, RecursionError, UnicodeError):
        raise ConfigError(f"{result} is not the result of a job; give JOB.json as `fogctl job result` wrote it") from None


def _policy(result: Path, status: _Status, plan: TeamPlan, spaces: Spaces, allowed: Sequence[str]) -> ActingPolicy:
    nodes = dict.fromkeys(range(plan.slots), "") if plan.share else {own.slot: own.node for own in status.own_models or () if own.digest}
    if lacking := [str(slot) for slot in range(plan.slots) if slot not in nodes]:
        raise ConfigError(
            f"{result} lacks the network of agent {', '.join(lacking)}; `fogctl job result` shows why, and a team can only play with all its agents"
        )
    networks = [fog_learning.load(result.with_suffix(".safetensors"), nodes[slot], allowed) for slot in range(plan.slots)]
    if any((network.shape, network.card.outputs) != (spaces.observation, spaces.actions) for network in networks):
        raise ConfigError(f"the models beside {result} do not fit {plan.environment.title} as it is here; fetch the result again")
    return greedy_policy(networks)
