"""Records a flight as plain values for an animation.

A flight is one episode of the reinforcement-learning environment in which drones (UAVs) fly over clusters of users and
serve their requests. Lengths are in cells of its grid. The environment's arrays have one row for each parallel episode,
and only one episode is played here, so they are read at index 0.
"""

from __future__ import annotations

from msgspec import Struct, field

from fog_learning.core.arrays import Array
from fog_learning.environments.base import JointAgent
from fog_learning.environments.episodes import ActingPolicy, iterate_steps
from fog_learning.environments.settings import UavSettings
from fog_learning.environments.uav import UavField

Point = tuple[float, float]


class FlightStep(Struct, frozen=True):
    """The state of the environment after a step."""

    uavs: tuple[Point, ...]
    airborne: tuple[bool, ...] = field(name="aloft")
    """Whether each UAV had charge left in this step."""
    busy_clusters: tuple[bool, ...] = field(name="busy")
    """Whether each cluster of users was making requests."""
    requesting_users: tuple[int, ...] = field(default=(), name="asked")
    """The indices of the users that made a request."""
    served_users: tuple[int, ...] = field(default=(), name="served")
    """The indices of the users whose request was served."""


class FlightRecord(Struct, frozen=True):
    """A full episode: the positions of the clusters' centres and of the users, and what happened in each step."""

    settings: UavSettings
    centres: tuple[Point, ...]
    users: tuple[Point, ...]
    steps: tuple[FlightStep, ...]
    """The first entry is the state before any step."""


def record_flight(
    settings: UavSettings, agents: int, policy: ActingPolicy, seed: int, joint: bool = False
) -> FlightRecord:
    """Play and record the episode with this seed. With `joint`, the policy is that of one agent that acts for all."""
    environment = UavField(settings, agents)
    environment.reset([seed])  # for the initial positions; `iterate_steps` resets it to the same state again
    initial_state = FlightStep(
        _to_points(environment.positions[0]),
        airborne=(True,) * agents,
        busy_clusters=(False,) * len(environment.centres),
    )
    steps = [initial_state]
    charges_before_step = environment.charges[0]
    for step, _ in enumerate(iterate_steps(JointAgent(environment) if joint else environment, policy, [seed])):
        requesting_users = _true_indices(environment.requests[0])
        served_users = _true_indices(environment.serving[0].any(0))  # served by any UAV
        steps.append(
            FlightStep(
                _to_points(environment.positions[0]),
                tuple((charges_before_step > 0).tolist()),
                tuple(environment.busy[step].tolist()),
                requesting_users,
                served_users,
            )
        )
        charges_before_step = environment.charges[0]
    return FlightRecord(settings, _to_points(environment.centres), _to_points(environment.users), tuple(steps))


def _true_indices(flags: Array) -> tuple[int, ...]:
    return tuple(flags.nonzero()[0].tolist())


def _to_points(array: Array) -> tuple[Point, ...]:
    return tuple((x, y) for x, y in array.tolist())
