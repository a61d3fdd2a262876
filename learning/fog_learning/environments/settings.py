"""The section `method.environment` of a job, which chooses a reinforcement-learning environment.

There is one struct for each kind of environment, and the docstrings of its fields appear in the user's reference. `uav`
and `blocks` are built in, and the other kinds import code. The extra `rl` is a set of optional dependencies. This
module does not import numpy, so that light processes can read a job.
"""

from __future__ import annotations

from math import prod
from typing import Annotated, Final, Literal

from msgspec import Meta, field
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.types import Builtins, PositiveRatio, StrictStruct
from fog_learning.environments.spaces import Spaces

EpisodeSteps = Annotated[int, Meta(ge=1, le=10_000)]


class EnvironmentKind(StrictStruct, kw_only=True, tag_field="name"):
    """The section `method.environment` of a job; its tag is the key `name`."""

    steps: EpisodeSteps
    """The largest number of steps in an episode."""

    @property
    def title(self) -> str:
        """The environment's name in messages to the user."""
        return str(self.__struct_config__.tag)

    @property
    def import_target(self) -> str:
        """The "pkg.mod:Factory" or "pkg.mod" that a node must allow to be imported. It is empty if there is none."""
        return ""

    def spaces(self, agents: int) -> Spaces | None:
        """Return the environment's sizes, or None if only the node that opens it can know them.

        Raise ConfigError if it cannot have this number of agents.
        """
        return None


HEADING_COUNTS: Final = {"grid": 4, "plane": 8}
"""The number of directions in which a UAV can fly. There is one more action, which hovers."""

_Length = Annotated[float, Meta(gt=0, le=1000)]
_Cell = Annotated[int, Meta(ge=0, lt=1000)]


class UavSettings(EnvironmentKind, tag="uav", frozen=True, kw_only=True):
    """UAVs fly over clusters of users and serve their random uplink requests (Hu et al. 2021). All lengths are in
    cells.
    """

    space: Literal["grid", "plane"] = "grid"
    """With `grid`, a UAV is always in a cell and has 5 actions. With `plane`, it can be anywhere and has 9. In one step
    it flies the length of one cell.
    """
    side: Annotated[int, Meta(ge=3, le=1000)] = 10
    """The number of cells along each side of the square area."""
    steps: Annotated[int, Meta(ge=1, le=1000)] = 25
    """The number of steps in an episode."""
    clusters: Annotated[tuple[Annotated[int, Meta(ge=1, le=100)], ...], Meta(min_length=1, max_length=32)] = (
        14,
        8,
        7,
        6,
        5,
    )
    """The number of users in each cluster. The largest cluster is always busy. Each of the others is busy for half of
    the episode, and they start one after another.
    """
    layout: Annotated[int, Meta(ge=0, lt=1 << 31)] = 0
    """The number of the layout. Each number places the clusters and users differently."""
    spread: _Length = 1.0
    """The largest distance of a user from the centre of its cluster."""
    requests: PositiveRatio = 0.6
    """The probability that a user in a busy cluster makes a request in a step. A request that is not served in the same
    step is lost.
    """
    coverage: Literal["distance", "snr"] = "distance"
    """Which users a UAV serves. With `distance`, it serves those within `radius`. With `snr`, it serves those whose
    SNR, with Rayleigh fading, reaches the mean SNR at `radius`.
    """
    radius: _Length = 1.5
    """The radius that a UAV covers on the ground."""
    height: _Length = 1.0
    """For `coverage: snr`, the height at which the UAVs fly."""
    path_loss: Annotated[float, Meta(ge=1, le=6)] = 3.0
    """For `coverage: snr`, the path-loss exponent."""
    base: tuple[_Cell, _Cell] | None = None
    """The cell `[x, y]` where all UAVs start and recharge. If it is left out, each starts at a random position."""
    battery: Annotated[int, Meta(ge=1, le=1000)] | None = None
    """The number of steps that a charge lasts. After that, a UAV can neither fly nor serve. If it is left out, there is
    no limit.
    """

    def __post_init__(self) -> None:
        if self.base is not None and max(self.base) >= self.side:
            raise ValueError(f"base: {list(self.base)} is outside the square; give cells from 0 to {self.side - 1}")

    def spaces(self, agents: int) -> Spaces:
        """Return the environment's sizes.

        An agent observes x, y, its charge if it has a battery, the requests that it has just served, the time, and
        which agent it is (one-hot). The global state is the x, y and charge of each UAV, and the time.
        """
        values_per_uav = 2 if self.battery is None else 3
        return Spaces(
            agents=agents,
            observation=(values_per_uav + 2 + agents,),
            actions=HEADING_COUNTS[self.space] + 1,
            state=agents * values_per_uav + 1,
            steps=self.steps,
        )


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
        """Return the environment's sizes.

        A link observes its gain in each block, its queue, and whether its last step served requests or collided. It
        sends in one block or stays silent.
        """
        observation_size = self.blocks + 3
        return Spaces(
            agents=agents,
            observation=(observation_size,),
            actions=self.blocks + 1,
            state=agents * observation_size,
            steps=self.steps,
        )


MAX_JOINT_ACTIONS: Final = 65_536
_MODULE_PATTERN: Final = r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*"


class GymnasiumSettings(EnvironmentKind, tag="gymnasium", frozen=True, kw_only=True):
    """A Gymnasium environment with discrete actions, for one agent. It needs the extra `rl`."""

    id: Annotated[
        str,
        Meta(
            pattern=rf"^({_MODULE_PATTERN}:)?[\w./-]+\Z",
            max_length=256,
            description="an id like CartPole-v1 or pkg.mod:Name-v0",
        ),
    ]
    """The environment's id, as you would pass it to `gymnasium.make`."""
    arguments: Builtins = field(default_factory=dict)
    """Keyword arguments for the environment. `render_mode` is not allowed."""

    @property
    def title(self) -> str:
        return self.id

    @property
    def import_target(self) -> str:
        return self.id.rpartition(":")[0]

    def spaces(self, agents: int) -> None:
        if agents != 1:
            raise ConfigError(
                f"method.agents is {agents}, but a Gymnasium environment has one agent; set agents: "
                "1, or use pettingzoo"
            )


class ImportedSettings(EnvironmentKind, frozen=True, kw_only=True):
    """An environment that installed code makes."""

    factory: Annotated[
        str,
        Meta(pattern=rf"^{_MODULE_PATTERN}:[A-Za-z_]\w*\Z", max_length=256, description="a name like pkg.mod:Factory"),
    ] = field(name="import")
    """The class or function that creates the environment, as `"package.module:Factory"`. It must be installed on the
    nodes, and the configuration of `fog-agent` on each must allow it.
    """
    arguments: Builtins = field(default_factory=dict)
    """Keyword arguments for that class or function."""

    @property
    def title(self) -> str:
        return self.factory

    @property
    def import_target(self) -> str:
        return self.factory


class PettingZooSettings(ImportedSettings, tag="pettingzoo", frozen=True, kw_only=True):
    """A PettingZoo parallel environment, which `Factory(**arguments)` returns. It needs the extra `rl`."""


class CustomEnvironmentSettings(ImportedSettings, tag="own", frozen=True, kw_only=True):
    """A custom environment. `Factory(agents=N, steps=N, **arguments)` must return an `Environment`."""


EnvironmentSettings = UavSettings | BlocksSettings | GymnasiumSettings | PettingZooSettings | CustomEnvironmentSettings


def joint_spaces(spaces: Spaces) -> Spaces:
    """Return the spaces of one agent that sees the concatenated observations and acts for all.

    This is for `method.mix: single`. Raise ConfigError if that makes more than MAX_JOINT_ACTIONS actions.
    """
    if spaces.actions**spaces.agents > MAX_JOINT_ACTIONS:
        raise ConfigError(
            f"method.agents: one agent that acts for {spaces.agents} has {spaces.actions}^{spaces.agents} actions, "
            f"at most {MAX_JOINT_ACTIONS} are possible; take fewer agents or another mix"
        )
    if spaces.agents == 1:
        return spaces
    return replace(
        spaces, agents=1, observation=(spaces.agents * prod(spaces.observation),), actions=spaces.actions**spaces.agents
    )
