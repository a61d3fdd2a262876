"""`fogctl replay` runs the policies that a multi-agent reinforcement learning job has trained, on this machine.

This module only declares the options, so that torch is not imported at start-up. `uav` is the environment with drones.
"""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

from fog_common.errors import ConfigError
from fogctl.jobfile import AllowModelOption
from fogctl.session import Session, argument, option


def replay(
    session: Session,
    result: Path = argument("RESULT", "JOB.json as `fogctl job result` wrote it, with the models in the same folder."),
    out: Path | None = option(None, "Draw the first episode of the uav environment to FILE.svg or FILE.gif.", "FILE"),
    episodes: int = option(100, "Number of episodes. Each uses the next seed.", "K", min=1, max=1024),
    # The limit keeps the seeds of up to 1024 episodes below 2**31.
    seed: int = option(0, "Seed of the first episode.", min=0, max=2**31 - 1025),
    allow_model: AllowModelOption = None,
) -> None:
    """Run new episodes on this machine with the policies that a multi-agent job has trained."""
    if find_spec("torch") is None:
        raise ConfigError("the agents need torch to act: pip install 'foglearn[torch]'")
    from fogctl.marl_replay import replay_episodes

    seeds = range(seed, seed + episodes)
    animation_file = out.expanduser() if out is not None else None
    # `allow_model` names the Python modules that the job may import here, as its model or environment.
    data, lines = replay_episodes(result.expanduser(), seeds, animation_file, allow_model or ())
    session.out.result(data, lines)
