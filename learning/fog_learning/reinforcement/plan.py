"""The `method` section of a team that learns to act. Imports no numpy."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct
from msgspec.structs import replace

from fog_common.ids import Id
from fog_common.wire.types import Ratio
from fog_learning.environments.settings import EnvironmentSettings, joint
from fog_learning.environments.spaces import Spaces
from fog_learning.environments.uav_settings import UavSettings
from fog_learning.job.sections import JobFile

MOST_AGENTS: Final = 256
MOST_COPIES: Final = 1024


class Exploring(Struct, frozen=True, forbid_unknown_fields=True):
    """The chance of a random action (epsilon), which falls linearly."""

    first: Ratio = 1.0
    last: Ratio = 0.05
    over: Annotated[float, Meta(gt=0, le=1)] = 0.5
    """Share of the rounds after which the chance is `last`."""

    def chance(self, number: int, rounds: int) -> float:
        """In the round with this number, from 1."""
        return self.first + (self.last - self.first) * min(1.0, (number - 1) / (self.over * rounds))


class MetaLearning(Struct, frozen=True, forbid_unknown_fields=True):
    """Reptile (Nichol et al. 2018). A trial learns one layout from the start weights, as a job of its own would; then the start moves."""

    rounds: Annotated[int, Meta(ge=2)]
    """Of a trial. Its first one only plays."""
    step: Annotated[float, Meta(gt=0, le=1)] = 0.1
    """Share of the way from the start to a trial's last weights that the start moves."""


class TeamPlan(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    environment: EnvironmentSettings
    """`name: uav | blocks | gymnasium | pettingzoo | own`, and its keys (docs/methods/environments.md)."""
    agents: Annotated[int, Meta(ge=1, le=MOST_AGENTS)]
    """Agents of the environment. Each has a node, but with `mix: single` one node acts for all."""
    mix: Literal["single", "independent", "team", "vdn", "qmix"] = "vdn"
    """single: one network chooses the joint action. independent: each agent learns from a reward of its own. team: each learns alone from the
    team's reward. vdn: the team's value is the sum of the agents' values. qmix: a monotone function of them and of the global state."""
    reward: Literal["own", "split"] = "own"
    """independent: what an agent would earn alone, or its part of the team's reward."""
    episodes: Annotated[int, Meta(ge=1, le=MOST_COPIES)] = 8
    """Episodes of a round in which the agents explore; they are played side by side."""
    rated_episodes: Annotated[int, Meta(ge=1, le=MOST_COPIES)] = 16
    """Further episodes of a round, without exploration and with the same seeds in each round. They give the return, and nobody learns from them."""
    updates: Annotated[int, Meta(ge=1, le=10_000)] = 50
    """Optimiser steps of a round, before its episodes. A round has none while the replay is smaller than a batch, as the first one."""
    discount: Ratio = 0.95
    target_every: Annotated[int, Meta(ge=1)] = 100
    """Updates between two copies of a network to its target network."""
    replay: Annotated[int, Meta(ge=1, le=100_000_000)] = 20_000
    """Batches are drawn from so many of the newest transitions."""
    explore: Exploring = Exploring()
    share: bool = False
    """The agents' networks are averaged after each round's updates, and the job's result is that one network."""
    mixer_width: Annotated[int, Meta(ge=1, le=4096)] = 32
    """qmix: hidden units of the mixing network."""
    layouts: Annotated[int, Meta(ge=1, le=1_000_000)] = 1
    """uav: so many layouts from `environment.layout` on take turns, each for a round, or with `meta` for a trial."""
    meta: MetaLearning | None = None
    """The job's result is a start from which other layouts are learned (docs/methods/multi-agent.md)."""
    starts: Annotated[tuple[Id, ...], Meta(max_length=MOST_AGENTS)] = ()
    """For each agent the name of its first weights, in place of one `model.weights` for all."""

    @property
    def joint(self) -> bool:
        """One network acts for all agents."""
        return self.mix == "single"

    @property
    def slots(self) -> int:
        return 1 if self.joint else self.agents

    @property
    def coupled(self) -> bool:
        """Each update passes the mixer."""
        return self.mix in ("vdn", "qmix")

    @property
    def copies(self) -> int:
        """Episodes that are played side by side, the exploring ones first."""
        return self.episodes + self.rated_episodes

    @property
    def trial_rounds(self) -> int:
        """0 without `meta`."""
        return self.meta.rounds if self.meta else 0

    def chance(self, number: int, rounds: int) -> float:
        """Of a random action in the round with this number, from 1, of the job's `rounds`. Each trial explores anew."""
        rounds = self.trial_rounds or rounds
        return self.explore.chance((number - 1) % rounds + 1, rounds)

    def environment_in(self, number: int) -> EnvironmentSettings:
        """With the layout of the round with this number, from 1."""
        if not isinstance(self.environment, UavSettings):
            return self.environment
        return replace(self.environment, layout=self.environment.layout + (number - 1) // (self.trial_rounds or 1) % self.layouts)

    def spaces(self) -> Spaces | None:
        """As a slot's network sees them; None if only a node that opens the environment can know. ConfigError if the agents do not fit."""
        spaces = self.environment.spaces(self.agents)
        return joint(spaces) if spaces is not None and self.joint else spaces


def team_plan(job: JobFile) -> TeamPlan:
    from fog_learning.methods import plan_of

    plan = plan_of(job)[1]
    assert isinstance(plan, TeamPlan)
    return plan
