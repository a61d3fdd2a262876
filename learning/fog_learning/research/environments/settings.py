"""The section `method.environment` of a job. Imports no numpy."""

from __future__ import annotations

from math import prod
from typing import Annotated, Final

from msgspec import Meta, field
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.types import Builtins
from fog_learning.research.environments.kind import EnvironmentKind, EpisodeSteps
from fog_learning.research.environments.spaces import Spaces
from fog_learning.research.environments.uav_settings import UavSettings


class BlocksSettings(EnvironmentKind, tag="blocks", frozen=True, kw_only=True):
    """Wireless links compete for resource blocks. Each agent controls one link."""

    steps: EpisodeSteps = 25
    """The number of steps in an episode."""
    blocks: Annotated[int, Meta(ge=1, le=64)] = 3
    """The number of resource blocks."""
    load: Annotated[float, Meta(gt=0, le=100)] = 2.0
    """The mean number of requests that arrive at a link in a step, following a Poisson distribution."""
    queue: Annotated[int, Meta(ge=1, le=1000)] = 8
    """The number of requests that a link can queue. Further requests are lost."""
    snr_db: Annotated[float, Meta(ge=-20, le=60)] = 10.0
    """The mean signal-to-noise ratio of a link on a block, in dB."""

    def spaces(self, agents: int) -> Spaces:
        seen = self.blocks + 3
        return Spaces(agents=agents, observation=(seen,), actions=self.blocks + 1, state=agents * seen, steps=self.steps)


MOST_JOINT_ACTIONS: Final = 65_536
_MODULE: Final = r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*"


class GymnasiumSettings(EnvironmentKind, tag="gymnasium", frozen=True, kw_only=True):
    """A Gymnasium environment with discrete actions, for one agent. It needs the extra `rl`."""

    id: Annotated[str, Meta(pattern=rf"^({_MODULE}:)?[\w./-]+\Z", max_length=256, description="an id like CartPole-v1 or pkg.mod:Name-v0")]
    """The environment's id, as you would pass it to `gymnasium.make`."""
    arguments: Builtins = field(default_factory=dict)
    """Keyword arguments for the environment. `render_mode` is not allowed."""

    @property
    def title(self) -> str:
        return self.id

    @property
    def code(self) -> str:
        return self.id.rpartition(":")[0]

    def spaces(self, agents: int) -> None:
        if agents != 1:
            raise ConfigError(f"method.agents is {agents}, but a Gymnasium environment has one agent; set agents: 1, or use pettingzoo")


class ImportedSettings(EnvironmentKind, frozen=True, kw_only=True):
    """An environment that installed code makes."""

    factory: Annotated[str, Meta(pattern=rf"^{_MODULE}:[A-Za-z_]\w*\Z", max_length=256, description="a name like pkg.mod:Factory")] = field(
        name="import"
    )
    """The class or function that creates the environment, as `"package.module:Factory"`. It must be installed on the nodes, and their agents must
    allow it."""
    arguments: Builtins = field(default_factory=dict)
    """Keyword arguments for that class or function."""

    @property
    def title(self) -> str:
        return self.factory

    @property
    def code(self) -> str:
        return self.factory


class PettingZooSettings(ImportedSettings, tag="pettingzoo", frozen=True, kw_only=True):
    """A PettingZoo parallel environment, which `Factory(**arguments)` returns. It needs the extra `rl`."""


class OwnEnvironmentSettings(ImportedSettings, tag="own", frozen=True, kw_only=True):
    """A custom environment. `Factory(agents=N, steps=N, **arguments)` must return an `Environment`."""


EnvironmentSettings = UavSettings | BlocksSettings | GymnasiumSettings | PettingZooSettings | OwnEnvironmentSettings


def joint(spaces: Spaces) -> Spaces:
    """The spaces of one agent that sees all observations side by side and acts for all. ConfigError for more than 65 536 joint actions."""
    if spaces.actions**spaces.agents > MOST_JOINT_ACTIONS:
        raise ConfigError(
            f"method.agents: one agent that acts for {spaces.agents} has {spaces.actions}^{spaces.agents} actions, "
            f"at most {MOST_JOINT_ACTIONS} are possible; take fewer agents or another mix"
        )
    if spaces.agents == 1:
        return spaces
    return replace(spaces, agents=1, observation=(spaces.agents * prod(spaces.observation),), actions=spaces.actions**spaces.agents)
