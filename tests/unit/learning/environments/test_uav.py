"""The environment `uav` against plain formulas."""

from __future__ import annotations

import math
from typing import Any

import msgspec
import numpy as np
import pytest

from fog_learning.environments.base import Environment
from fog_learning.environments.settings import UavSettings
from fog_learning.environments.uav import UavField

SETTINGS = [
    UavSettings(),
    UavSettings(space="plane", coverage="snr", battery=9, base=(4, 4), layout=3),
    UavSettings(clusters=(1,), side=3),
]


def random_actions(field: Environment, copies: int) -> Any:
    return np.random.default_rng(5).integers(
        field.spaces.actions, size=(field.spaces.steps, copies, field.spaces.agents)
    )


@pytest.mark.parametrize("settings", [UavSettings(radius=3.0), UavSettings(clusters=(1,), side=3)])
def test_moves_and_rewards_are_those_of_a_plain_loop(settings: UavSettings) -> None:
    field = UavField(settings, 3)
    field.reset([7])
    places, shared = field.positions[0].tolist(), 0
    for step, actions in enumerate(random_actions(field, 1), 1):
        stepped = field.step(actions)
        moves = [[(0, 0), (1, 0), (0, 1), (-1, 0), (0, -1)][action] for action in actions[0]]
        places = [
            [min(max(a + b, 0), settings.side - 1) for a, b in zip(*pair, strict=True)]
            for pair in zip(places, moves, strict=True)
        ]
        asking = field.users[field.requests[0]]
        servers = [[uav for uav in range(3) if math.dist(places[uav], user) <= settings.radius] for user in asking]
        asked, served = max(len(asking), 1), sum(bool(uavs) for uavs in servers)
        shared += sum(len(uavs) > 1 for uavs in servers)
        assert field.positions[0].tolist() == places
        assert (stepped.served, stepped.asked, stepped.team[0]) == (served, len(asking), pytest.approx(served / asked))
        assert stepped.own[0] == pytest.approx([sum(uav in uavs for uavs in servers) / asked for uav in range(3)])
        assert stepped.split[0] == pytest.approx(
            [sum(1 / len(uavs) for uavs in servers if uav in uavs) / asked for uav in range(3)]
        )
        assert stepped.terminated[0] == (step == 25) and not stepped.truncated[0]
        scaled, time = 2 * np.array(places) / (settings.side - 1) - 1, 2 * step / 25 - 1
        heard = sum(1 in uavs for uavs in servers) / settings.clusters[0]
        assert stepped.observed.observations[0, 1] == pytest.approx([*3 * scaled[1], heard, 3 * time, 0, 1, 0])
        assert stepped.observed.state[0] == pytest.approx([*scaled.ravel(), time])
    assert shared


def test_the_largest_cluster_is_always_busy_and_the_others_for_staggered_halves() -> None:
    field = UavField(UavSettings(clusters=(3, 9, 2), steps=4, requests=0.25), 1)
    assert field.busy.T.tolist() == [[True, True, False, False], [True] * 4, [False, False, True, True]]
    field.reset(range(400))
    field.step(np.zeros((400, 1), int))
    assert field.requests[:, :12].mean() == pytest.approx(0.25, abs=0.02) and not field.requests[:, 12:].any()


@pytest.mark.parametrize("settings", SETTINGS)
def test_an_episode_depends_on_its_seed_and_actions_and_not_on_other_copies_or_further_uavs(
    settings: UavSettings,
) -> None:
    many, one = UavField(settings, 3), UavField(settings, 2)
    many.reset([1, 2, 3])
    one.reset([2])
    for actions in random_actions(many, 3):
        observed = many.step(actions).observed
        one.step(actions[1:2, :2])
        assert np.array_equal(many.positions[1, :2], one.positions[0]) and np.array_equal(
            many.serving[1, :2], one.serving[0]
        )
        assert np.array_equal(many.requests[1], one.requests[0])
        assert (observed.observations.shape, observed.state.shape) == (
            (3, 3, *many.spaces.observation),
            (3, many.spaces.state),
        )


def test_a_layout_places_users_around_their_centres() -> None:
    first, second = UavField(UavSettings(), 1), UavField(UavSettings(layout=1), 1)
    assert np.bincount(first.cluster_of).tolist() == [14, 8, 7, 6, 5] and not np.array_equal(
        first.centres, second.centres
    )
    assert np.linalg.norm(first.users - first.centres[first.cluster_of], axis=1).max() <= 1


def test_snr_covers_a_user_with_the_chance_of_rayleigh_fading() -> None:
    field = UavField(UavSettings(coverage="snr", base=(5, 3), radius=3.0, height=2.0), 1)
    field.reset(range(1000))
    chances = [math.exp(-((math.hypot(math.dist(user, (5, 3)), 2) / math.hypot(3, 2)) ** 3)) for user in field.users]
    assert field.covered_users(field.positions).mean((0, 1)) == pytest.approx(chances, abs=0.06)


def test_every_flight_in_the_plane_has_the_length_of_a_cell() -> None:
    field = UavField(UavSettings(space="plane", base=(4, 4)), 9)
    field.reset([0])
    field.step(np.arange(9)[None])
    assert (
        np.linalg.norm(field.positions[0] - 4, axis=1) == pytest.approx([0] + [1] * 8)
        and len(np.unique(field.positions[0], axis=0)) == 9
    )


def test_an_empty_uav_neither_flies_nor_serves_and_the_base_recharges() -> None:
    field = UavField(UavSettings(base=(0, 0), battery=2, radius=20.0, requests=1.0), 2)
    field.reset([0])
    rewards = [field.step(np.array([actions])).own[0].tolist() for actions in [(1, 1), (1, 3), (1, 2)]]
    assert rewards == [[1, 1], [1, 1], [0, 1]]
    assert field.positions[0].tolist() == [[2, 0], [0, 1]] and field.charges[0].tolist() == [0, 1]


def test_a_base_outside_the_square_is_refused() -> None:
    with pytest.raises(msgspec.ValidationError, match=r"base: \[3, 10\] is outside the square; give cells from 0 to 9"):
        msgspec.convert({"name": "uav", "base": [3, 10]}, UavSettings)
