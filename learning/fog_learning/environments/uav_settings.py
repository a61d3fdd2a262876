"""The settings of the environment `uav`. Imports no numpy. Lengths are in cells."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta

from fog_learning.environments.kind import EnvironmentKind
from fog_learning.environments.spaces import Spaces

HEADINGS: Final = {"grid": 4, "plane": 8}
"""Directions in which a UAV can fly; one more action hovers."""

_Length = Annotated[float, Meta(gt=0, le=1000)]
_Cell = Annotated[int, Meta(ge=0, lt=1000)]


class UavSettings(EnvironmentKind, tag="uav", frozen=True, kw_only=True):
    """UAVs fly over clusters of users with random uplink requests (Hu et al. 2021, "Distributed multi-agent meta learning for trajectory design")."""

    space: Literal["grid", "plane"] = "grid"
    """grid: a UAV is in a cell and has 5 actions. plane: it is anywhere and has 9. A step flies the length of one cell."""
    side: Annotated[int, Meta(ge=3, le=1000)] = 10
    """Cells along each edge of the square."""
    steps: Annotated[int, Meta(ge=1, le=1000)] = 25
    """Of an episode."""
    clusters: Annotated[tuple[Annotated[int, Meta(ge=1, le=100)], ...], Meta(min_length=1, max_length=32)] = (14, 8, 7, 6, 5)
    """Users of each cluster. The largest is always busy; each other one for half of the episode, and they begin in turn."""
    layout: Annotated[int, Meta(ge=0, lt=1 << 31)] = 0
    """Each number places clusters and users differently."""
    spread: _Length = 1.0
    """Users are within this distance of their cluster's centre."""
    requests: Annotated[float, Meta(gt=0, le=1)] = 0.6
    """Chance that a user of a busy cluster asks in a step. A request that is not served in its step is lost."""
    coverage: Literal["distance", "snr"] = "distance"
    """distance: a UAV serves users within `radius`. snr: those whose SNR, with Rayleigh fading, reaches the mean SNR at `radius`."""
    radius: _Length = 1.5
    """On the ground."""
    height: _Length = 1.0
    """snr: of the UAVs."""
    path_loss: Annotated[float, Meta(ge=1, le=6)] = 3.0
    """snr: the exponent of the distance."""
    base: tuple[_Cell, _Cell] | None = None
    """The cell (x, y) in which all UAVs begin and recharge. None: each begins at a random place."""
    battery: Annotated[int, Meta(ge=1, le=1000)] | None = None
    """Steps that a charge lasts; then a UAV neither flies nor serves. None: no limit."""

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
