"""The environment `blocks`."""

from __future__ import annotations

import numpy as np
import pytest

from fog_learning.environments.episodes import iterate_steps, play_episodes
from fog_learning.environments.opening import open_environment
from fog_learning.environments.settings import BlocksSettings


def own_block(observations: np.ndarray) -> np.ndarray:
    return np.tile(1 + np.arange(observations.shape[1]), (len(observations), 1))


def test_a_step_equals_a_plain_loop_over_the_links() -> None:
    links, draws = open_environment(BlocksSettings(blocks=2, load=1.0, queue=4), 3), np.random.default_rng(0)
    seen, collisions = links.reset(range(4)).observations, 0
    for actions in draws.integers(3, size=(25, 4, 3)):
        stepped = links.step(actions)
        for copy, link in np.ndindex(4, 3):
            block, queues = actions[copy, link], seen[copy, :, 2] * 4
            sends = bool(block and queues[link])
            alone = min(queues[link], int(np.log2(1 + 10 * seen[copy, link, block - 1]))) * sends
            collides = sends and any(
                other != link and queues[other] and actions[copy, other] == block for other in range(3)
            )
            served, collisions = 0 if collides else alone, collisions + collides
            assert (stepped.own[copy, link] * 3, stepped.split[copy, link] * 3) == pytest.approx((alone, served))
            assert stepped.observed.observations[copy, link, 3:].tolist() == [served > 0, collides]
            assert queues[link] - served <= stepped.observed.observations[copy, link, 2] * 4 <= 4
        assert stepped.team == pytest.approx(stepped.split.sum(1)) and stepped.served == pytest.approx(stepped.team * 3)
        seen = stepped.observed.observations
    assert collisions > 20


def test_a_perfect_channel_serves_each_request_once() -> None:
    sums = play_episodes(open_environment(BlocksSettings(snr_db=60, load=0.5), 3), own_block, range(20))
    assert sums.served.tolist() == sums.requested.tolist() and sums.requested.mean() == pytest.approx(
        25 * 3 * 0.5, rel=0.1
    )


def test_a_link_has_the_same_episode_beside_other_links_and_copies() -> None:
    def seen(agents: int, seeds: list[int]) -> np.ndarray:
        return np.array(
            [
                step.observed.observations
                for step in iterate_steps(open_environment(BlocksSettings(), agents), own_block, seeds)
            ]
        )

    few, more = seen(2, [5]), seen(3, [4, 5])
    assert np.array_equal(few[:, 0], more[:, 1, :2])
    assert not np.array_equal(more[:, 0], more[:, 1]) and not np.array_equal(few[:, :, 0], few[:, :, 1])


def test_links_that_take_their_best_block_serve_less_than_links_that_keep_apart() -> None:
    links = open_environment(BlocksSettings(), 3)
    selfish, apart = (
        play_episodes(links, policy, range(50)).served_ratio
        for policy in (lambda seen: 1 + seen[..., :3].argmax(2), own_block)
    )
    assert selfish < apart - 0.05
