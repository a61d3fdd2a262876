"""The settings of multi-agent Q-learning, which are the keys of a job file's `method` section.

The docstrings of the fields appear in the user's reference. This module does not import numpy.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta
from msgspec.structs import replace

from fog_common.ids import Id
from fog_common.wire.types import PositiveRatio, Ratio, StrictStruct
from fog_learning.environments.settings import EnvironmentSettings, UavSettings, joint_spaces
from fog_learning.environments.spaces import Spaces
from fog_learning.job.sections import Count, JobFile

MAX_AGENTS: Final = 256
MAX_EPISODES: Final = 1024


class EpsilonSchedule(StrictStruct):
    """The chance of a random action (epsilon), which falls linearly."""

    first: Ratio = 1.0
    """The probability of a random action at the start."""
    last: Ratio = 0.05
    """The probability of a random action once it has stopped falling."""
    over: PositiveRatio = 0.5
    """The fraction of the rounds after which the probability reaches `last`."""

    def epsilon(self, round_number: int, rounds: int) -> float:
        """Return the probability of a random action in this round. Rounds count from 1."""
        return self.first + (self.last - self.first) * min(1.0, (round_number - 1) / (self.over * rounds))


class MetaLearning(StrictStruct):
    """Reptile (Nichol et al. 2018). A trial learns one layout, and the initial weights then move towards its result."""

    rounds: Annotated[int, Meta(ge=2)]
    """The number of rounds in a trial, of which the first only collects experience. `train.rounds` must be a multiple
    of it.
    """
    step: PositiveRatio = 0.1
    """The fraction of the distance to a trial's final weights by which the initial weights move."""


class TeamPlan(StrictStruct, kw_only=True):
    """Keys of the `method` section."""

    environment: EnvironmentSettings
    """The environment in which the agents act. Its `name` is `uav`, `blocks`, `gymnasium`, `pettingzoo` or `own`, and
    its other keys depend on that name.
    """
    agents: Annotated[int, Meta(ge=1, le=MAX_AGENTS)]
    """The number of agents in the environment. Each runs on its own node, except that with `mix: single` one node acts
    for all.
    """
    mix: Literal["single", "independent", "team", "vdn", "qmix"] = "vdn"
    """How the agents learn. With `single`, one network chooses the joint action. With `independent`, each agent learns
    from its own reward, and with `team` each learns separately from the team's reward. With `vdn`, the team's value is
    the sum of the agents' values. With `qmix`, it is a learned monotonic function of their values that depends on the
    global state.
    """
    reward: Literal["own", "split"] = "own"
    """For `mix: independent`, an agent's reward. `own` is what it would earn alone, and `split` is its share of the
    team's reward.
    """
    episodes: Annotated[int, Meta(ge=1, le=MAX_EPISODES)] = 8
    """The number of episodes in each round in which the agents explore. They are played in parallel."""
    rated_episodes: Annotated[int, Meta(ge=1, le=MAX_EPISODES)] = 16
    """The number of evaluation episodes in each round, which give the reported return. They have no exploration, use
    the same seeds in every round, and are not used for learning.
    """
    updates: Annotated[int, Meta(ge=1, le=10_000)] = 50
    """The number of optimiser steps in a round, taken before its episodes. There are none while the replay buffer holds
    less than a batch, as in the first round.
    """
    discount: Ratio = 0.95
    """The discount factor for future rewards."""
    target_every: Count = 100
    """The number of optimiser steps between refreshes of the target network."""
    replay: Annotated[int, Meta(ge=1, le=100_000_000)] = 20_000
    """The size of the replay buffer: batches are drawn from this many of the newest transitions."""
    explore: EpsilonSchedule = EpsilonSchedule()
    """The probability of a random action (epsilon), which falls linearly from `first` to `last`."""
    share: bool = False
    """If `true`, the agents' networks are averaged after each round's optimiser steps, and the job's result is that one
    network.
    """
    mixer_width: Annotated[int, Meta(ge=1, le=4096)] = 32
    """For `qmix`, the number of hidden units in the mixing network."""
    layouts: Annotated[int, Meta(ge=1, le=1_000_000)] = 1
    """For the `uav` environment, the number of layouts to cycle through, starting at `environment.layout`. Each is used
    for one round, or with `meta` for one trial.
    """
    meta: MetaLearning | None = None
    """Turns on meta-learning with Reptile (Nichol et al. 2018), so that the job's result is a set of initial weights
    for learning other layouts. Each trial learns one layout from the initial weights, which then move towards the
    trial's result.
    """
    starts: Annotated[tuple[Id, ...], Meta(max_length=MAX_AGENTS)] = ()
    """The name of each agent's initial weights, in the order of the agents, instead of one `model.weights` for all.
    Every node needs all of these files.
    """

    @property
    def is_joint(self) -> bool:
        """Whether one network acts for all agents."""
        return self.mix == "single"

    @property
    def slots(self) -> int:
        """The number of networks, each of which runs on its own node."""
        return 1 if self.is_joint else self.agents

    @property
    def updates_via_mixer(self) -> bool:
        """Whether each update goes through the mixer, the participant that combines the agents' values."""
        return self.mix in ("vdn", "qmix")

    @property
    def parallel_episodes(self) -> int:
        """The number of episodes that are played in parallel. The exploring ones come first."""
        return self.episodes + self.rated_episodes

    @property
    def trial_rounds(self) -> int:
        """The number of rounds in one trial of meta-learning, or 0 without `meta`."""
        return self.meta.rounds if self.meta else 0

    def epsilon(self, round_number: int, rounds: int) -> float:
        """Return the probability of a random action in this round, counted from 1. Each trial restarts the schedule."""
        rounds = self.trial_rounds or rounds
        return self.explore.epsilon((round_number - 1) % rounds + 1, rounds)

    def environment_for_round(self, round_number: int) -> EnvironmentSettings:
        """Return the environment's settings with the layout of this round. Rounds count from 1."""
        if not isinstance(self.environment, UavSettings):
            return self.environment
        rounds_per_layout = self.trial_rounds or 1
        layout_offset = (round_number - 1) // rounds_per_layout % self.layouts
        return replace(self.environment, layout=self.environment.layout + layout_offset)

    def spaces(self) -> Spaces | None:
        """Return the observation and action spaces of one network.

        Return None if only a node that opens the environment can know them.
        Raise ConfigError if the environment cannot have this number of agents.
        """
        spaces = self.environment.spaces(self.agents)
        return joint_spaces(spaces) if spaces is not None and self.is_joint else spaces


def team_settings_of(job: JobFile) -> TeamPlan:
    from fog_learning.core.registry import plan_of

    _, plan = plan_of(job)
    assert isinstance(plan, TeamPlan)
    return plan
