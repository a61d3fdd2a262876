"""The record of an episode of `uav`, in plain values. Lengths are in cells."""

from __future__ import annotations

from msgspec import Struct

from fog_learning.core.arrays import Array
from fog_learning.research.environments.base import JointAgent
from fog_learning.research.environments.episodes import ActingPolicy, steps_of
from fog_learning.research.environments.settings import UavSettings
from fog_learning.research.environments.uav import UavField

Xy = tuple[float, float]


class FlightStep(Struct, frozen=True):
    """The field after a step."""

    uavs: tuple[Xy, ...]
    aloft: tuple[bool, ...]
    """Of each UAV: it had a charge in this step."""
    busy: tuple[bool, ...]
    """Of each cluster."""
    asked: tuple[int, ...] = ()
    served: tuple[int, ...] = ()
    """Numbers of users."""


class FlightRecord(Struct, frozen=True):
    settings: UavSettings
    centres: tuple[Xy, ...]
    users: tuple[Xy, ...]
    steps: tuple[FlightStep, ...]
    """The first is the field before any step."""


def record_flight(settings: UavSettings, agents: int, policy: ActingPolicy, seed: int, joint: bool = False) -> FlightRecord:
    """The episode of this seed. joint: the policy is that of one agent that acts for all."""
    field = UavField(settings, agents)
    field.reset([seed])
    steps, charges = [FlightStep(_points(field.positions[0]), (True,) * agents, (False,) * len(field.centres))], field.charges[0]
    for step, _ in enumerate(steps_of(JointAgent(field) if joint else field, policy, [seed])):
        asked, served = (tuple(users.nonzero()[0].tolist()) for users in (field.requests[0], field.serving[0].any(0)))
        steps.append(FlightStep(_points(field.positions[0]), tuple((charges > 0).tolist()), tuple(field.busy[step].tolist()), asked, served))
        charges = field.charges[0]
    return FlightRecord(settings, _points(field.centres), _points(field.users), tuple(steps))


def _points(array: Array) -> tuple[Xy, ...]:
    return tuple((x, y) for x, y in array.tolist())
