"""The reinforcement-learning environment `blocks`, in which wireless links compete for resource blocks.

In each step, Poisson(`load`) requests reach a link's queue, and the link has a new Rayleigh gain g in each block.
Action 0 is silence, and action b sends in block b. A link that is alone in its block serves up to floor(log2(1 +
snr·g)) requests. Links in the same block collide and serve none.

Several episodes run at once, so the arrays of a step have the axes (episode, link).
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.environments.base import Observed, Stepped
from fog_learning.environments.settings import BlocksSettings


class CompetingLinks:
    """An `Environment` in which each agent controls one link.

    An agent observes its gain in each block, how full its queue is, and whether its last step served requests or
    collided. A reward is a number of requests, divided by the mean number that reaches all links in a step. A step
    returns the team's reward, each link's reward had there been no collisions (`own`), and its actual part of the
    team's reward (`split`). `asked` is the number of requests that arrived.
    """

    def __init__(self, settings: BlocksSettings, agents: int) -> None:
        self._settings = settings
        self.spaces = settings.spaces(agents)
        """The number of agents, and the sizes of their observations and actions."""

    def reset(self, seeds: Sequence[int]) -> Observed:
        settings = self._settings
        # All gains and arrivals are drawn in advance, including those of the observation after the last step.
        draw_count = settings.steps + 1
        link_shape = (len(seeds), self.spaces.agents)
        self._gains = np.empty((draw_count, *link_shape, settings.blocks), np.float32)
        self._arrivals = np.empty((draw_count, *link_shape), np.int64)
        for episode, seed in enumerate(seeds):
            for link in range(self.spaces.agents):
                rng = np.random.default_rng([seed, link])
                # Under Rayleigh fading, the power gain is exponentially distributed.
                self._gains[:, episode, link] = rng.exponential(size=(draw_count, settings.blocks))
                self._arrivals[:, episode, link] = rng.poisson(settings.load, draw_count)
        self._step = 0
        self._queues = np.zeros(link_shape, np.int64)
        all_false = np.zeros(link_shape, bool)
        return self._begin_step(all_false, all_false)

    def step(self, actions: Array) -> Stepped:
        settings = self._settings
        requests = self._arrivals[self._step].sum(1)
        chosen_blocks = np.where(self._queues > 0, actions, 0)
        gains = np.take_along_axis(self._gains[self._step], np.maximum(chosen_blocks - 1, 0)[..., None], 2)[..., 0]
        capacity = np.log2(1 + 10 ** (settings.snr_db / 10) * gains.astype(np.float64)).astype(np.int64)
        is_sending = chosen_blocks > 0
        served_if_alone = np.minimum(capacity, self._queues) * is_sending
        links_in_same_block = (chosen_blocks[:, :, None] == chosen_blocks[:, None, :]).sum(2)
        collided = is_sending & (links_in_same_block > 1)
        served = served_if_alone * ~collided
        self._queues -= served
        self._step += 1
        mean_arrivals = settings.load * self.spaces.agents
        return Stepped(
            self._begin_step(served > 0, collided),
            team=(served.sum(1) / mean_arrivals).astype(np.float32),
            own=(served_if_alone / mean_arrivals).astype(np.float32),
            split=(served / mean_arrivals).astype(np.float32),
            terminated=np.zeros(len(actions), bool),
            truncated=np.full(len(actions), self._step >= settings.steps),
            served=served.sum(1).astype(np.float32),
            asked=requests.astype(np.float32),
        )

    def _begin_step(self, served: Array, collided: Array) -> Observed:
        """Queue the step's arrivals, and return the observations. The flags say how each link's last step went."""
        self._queues = np.minimum(self._queues + self._arrivals[self._step], self._settings.queue)
        link_features = np.stack([self._queues / self._settings.queue, served, collided], 2)
        observations = np.concatenate([self._gains[self._step], link_features], 2, dtype=np.float32)
        # The global state is the observations of all links, concatenated.
        return Observed(observations, observations.reshape(len(observations), -1))
