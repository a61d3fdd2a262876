"""The settings of the environment `uav`. Imports no numpy. Lengths are in cells."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta

from fog_learning.research.environments.kind import EnvironmentKind
from fog_learning.research.environments.spaces import Spaces

HEADINGS: Final = {"grid": 4, "plane": 8}
"""Directions in which a UAV can fly; one more action hovers."""

_Length = Annotated[float, Meta(gt=0, le=1000)]
_Cell = Annotated[int, Meta(ge=0, lt=1000)]


class UavSettings(EnvironmentKind, tag="uav", frozen=True, kw_only=True):
    """UAVs fly over clusters of users and serve their random uplink requests (Hu et al. 2021). All lengths are in cells."""

    space: Literal["grid", "plane"] = "grid"
    """With `grid`, a UAV is always in a cell and has 5 actions. With `plane`, it can be anywhere and has 9. In one step it flies the length of one
    cell."""
    side: Annotated[int, Meta(ge=3, le=1000)] = 10
    """The number of cells along each side of the square area."""
    steps: Annotated[int, Meta(ge=1, le=1000)] = 25
    """The number of steps in an episode."""
    clusters: Annotated[tuple[Annotated[int, Meta(ge=1, le=100)], ...], Meta(min_length=1, max_length=32)] = (14, 8, 7, 6, 5)
    """The number of users in each cluster. The largest cluster is always busy. Each of the others is busy for half of the episode, and they start one
    after another."""
    layout: Annotated[int, Meta(ge=0, lt=1 << 31)] = 0
    """The number of the layout. Each number places the clusters and users differently."""
    spread: _Length = 1.0
    """The largest distance of a user from the centre of its cluster."""
    requests: Annotated[float, Meta(gt=0, le=1)] = 0.6
    """The probability that a user in a busy cluster makes a request in a step. A request that is not served in the same step is lost."""
    coverage: Literal["distance", "snr"] = "distance"
    """Which users a UAV serves. With `distance`, it serves those within `radius`. With `snr`, it serves those whose SNR, with Rayleigh fading,
    reaches the mean SNR at `radius`."""
    radius: _Length = 1.5
    """The radius that a UAV covers on the ground."""
    height: _Length = 1.0
    """For `coverage: snr`, the height at which the UAVs fly."""
    path_loss: Annotated[float, Meta(ge=1, le=6)] = 3.0
    """For `coverage: snr`, the path-loss exponent."""
    base: tuple[_Cell, _Cell] | None = None
    """The cell `[x, y]` where all UAVs start and recharge. If it is left out, each starts at a random position."""
    battery: Annotated[int, Meta(ge=1, le=1000)] | None = None
    """The number of steps that a charge lasts. After that, a UAV can neither fly nor serve. If it is left out, there is no limit."""

    def __post_init__(self) -> None:
        if self.base is not None and max(self.base) >= self.side:
            raise ValueError(f"base: {list(self.base)} is outside the square; give cells from 0 to {self.side - 1}")

    def spaces(self, agents: int) -> Spaces:
        """An agent sees x, y, its charge if it has a battery, the requests that it has just served, the time, and which agent it is (one-hot).

        The state is x, y and charge of each UAV, and the time.
        """
        per_uav = 2 if self.battery is None else 3
        return Spaces(
            agents=agents, observation=(per_uav + 2 + agents,), actions=HEADINGS[self.space] + 1, state=agents * per_uav + 1, steps=self.steps
        )
