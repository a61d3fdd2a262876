"""The reinforcement-learning environment `uav`, in which drones (UAVs) serve the requests of clusters of users.

It follows Hu et al. 2021. Each UAV is an agent, and lengths are in cells of a square area.

In shapes, E counts the parallel episodes, n the UAVs, K the clusters, U the users and T the steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.environments.base import Observed, Stepped
from fog_learning.environments.settings import HEADING_COUNTS, UavSettings

CENTRE_CANDIDATES: Final = 16
"""The number of random cells drawn for a cluster's centre. The one farthest from the earlier centres is taken."""
RECHARGE_DISTANCE: Final = 0.75
"""A UAV recharges within this distance of the base, the cell where all UAVs start."""
OBSERVATION_SCALE: Final = 3.0
"""The factor by which observations magnify position, charge and time, so that small networks tell cells apart sooner.
"""
_DIAGONAL: Final = 0.5**0.5
MOVES: Final = np.array(
    [(0, 0), (1, 0), (0, 1), (-1, 0), (0, -1), *((x * _DIAGONAL, y * _DIAGONAL) for x in (1, -1) for y in (1, -1))]
)
"""(9, 2): the step in x and y of each action. The grid has the first five."""


class UavField:
    """An `Environment` in whose steps the UAVs move, users make requests, and each UAV serves all that it covers.

    The team's reward is the fraction of the step's requests that are served, or 0 if there are none. A step also
    returns each UAV's reward as if it were alone (`own`), the team's reward divided among the UAVs that earned it
    (`split`), and the number of requests (`asked`). The public arrays are there for animations and planners.
    """

    def __init__(self, settings: UavSettings, agents: int) -> None:
        self.settings = settings
        self.spaces = settings.spaces(agents)
        self.cluster_of = np.repeat(np.arange(len(settings.clusters)), settings.clusters)
        """(U,): the cluster of each user. `settings.clusters` lists the number of users in each cluster."""
        self.centres, self.users = _generate_layout(settings, self.cluster_of)
        """(K, 2) and (U, 2): x and y, from 0 to `side` - 1."""
        self.busy = _busy_schedule(settings)
        """(T, K) bool: whether each cluster makes requests in each step."""
        # `settings.requests` is the probability for a user of a busy cluster.
        self.request_probabilities = settings.requests * self.busy[:, self.cluster_of]
        """(T, U): the probability that each user makes a request in each step."""
        self.reset([])

    def reset(self, seeds: Sequence[int]) -> Observed:
        """Begin one episode for each seed.

        An episode's requests and each of its UAVs have separate random streams, so that adding a UAV changes nothing
        for the others.
        """
        settings = self.settings
        episodes = len(seeds)
        agents = self.spaces.agents
        shape = (episodes, agents)
        self._request_rngs = [np.random.default_rng((seed, 0)) for seed in seeds]
        self._uav_rngs = [np.random.default_rng((seed, 1 + agent)) for seed in seeds for agent in range(agents)]
        unit_positions = _draw_uniform(self._uav_rngs, 2).reshape(*shape, 2)
        self.positions: Array = (
            np.floor(unit_positions * settings.side)
            if settings.space == "grid"
            else unit_positions * (settings.side - 1)
        )
        """(E, n, 2): x and y of each UAV."""
        if settings.base is not None:
            self.positions[:] = settings.base
        self.charges: Array = np.full(shape, settings.battery or settings.steps)
        """(E, n): the number of steps for which each UAV still has charge. Without `battery`, it lasts the episode."""
        self.requests: Array = np.zeros((episodes, len(self.users)), bool)
        """(E, U): the users that asked in the last step."""
        self.serving: Array = np.zeros((*shape, len(self.users)), bool)
        """(E, n, U): the requests that each UAV served in the last step."""
        self._step = 0
        return self._observe(np.zeros(shape))

    def step(self, actions: Array) -> Stepped:
        settings = self.settings
        airborne = self.charges > 0
        # The actions are hovering and one move for each heading (direction).
        moves = MOVES[: HEADING_COUNTS[settings.space] + 1][np.asarray(actions, np.intp)]
        self.positions = np.clip(self.positions + moves * airborne[..., None], 0, settings.side - 1)
        self.charges = self.charges - airborne
        if settings.battery is not None and settings.base is not None:
            is_at_base = np.linalg.norm(self.positions - settings.base, axis=-1) <= RECHARGE_DISTANCE
            self.charges[is_at_base] = settings.battery
        self.requests = _draw_uniform(self._request_rngs, len(self.users)) < self.request_probabilities[self._step]
        self.serving = self.covered_users(self.positions) & self.requests[:, None] & airborne[..., None]
        self._step += 1
        uavs_per_user = self.serving.sum(1)
        served_per_uav = self.serving.sum(2)
        served = (uavs_per_user > 0).sum(1)
        request_counts = self.requests.sum(1)
        # A request that several UAVs serve is divided equally among them.
        credited_per_uav = (self.serving / np.maximum(uavs_per_user, 1)[:, None]).sum(2)
        reward_per_request = 1 / np.maximum(request_counts, 1)
        return Stepped(
            observed=self._observe(served_per_uav),
            team=(served * reward_per_request).astype(np.float32),
            own=(served_per_uav * reward_per_request[:, None]).astype(np.float32),
            split=(credited_per_uav * reward_per_request[:, None]).astype(np.float32),
            terminated=np.full(len(request_counts), self._step == settings.steps),
            truncated=np.zeros(len(request_counts), bool),
            served=served.astype(np.float32),
            asked=request_counts.astype(np.float32),
        )

    def covered_users(self, positions: Array) -> Array:
        """Return which users each UAV reaches from `positions` (E, n, 2), as bool (E, n, U).

        With `coverage: snr`, each call draws new fading.
        """
        settings = self.settings
        dx = positions[..., :1] - self.users[:, 0]
        dy = positions[..., 1:] - self.users[:, 1]
        squared_distances: Array = dx**2 + dy**2
        if settings.coverage == "distance":
            return squared_distances <= settings.radius**2
        # With Rayleigh fading, the power gain is exponentially distributed.
        fading = -np.log1p(-_draw_uniform(self._uav_rngs, len(self.users))).reshape(squared_distances.shape)
        # The path loss relative to that at `radius`, whose mean SNR is the threshold. `path_loss` is the exponent.
        relative_path_loss: Array = (
            (squared_distances + settings.height**2) / (settings.radius**2 + settings.height**2)
        ) ** (settings.path_loss / 2)
        return relative_path_loss <= fading

    def _observe(self, served_per_uav: Array) -> Observed:
        """Build each UAV's observation, and the global state: all UAVs' positions and charges, and the time.

        In the state, positions and time range from -1 to 1, and charges from 0 to 1. Served requests are observed as a
        fraction of the largest cluster's users.
        """
        settings = self.settings
        episodes, agents = served_per_uav.shape
        uav_features = 2 * self.positions / (settings.side - 1) - 1
        if settings.battery is not None:
            uav_features = np.dstack([uav_features, self.charges / settings.battery])
        time = 2 * self._step / settings.steps - 1
        feature_count = uav_features.shape[2]
        observations = np.empty((episodes, agents, *self.spaces.observation), np.float32)
        observations[..., :feature_count] = OBSERVATION_SCALE * uav_features
        observations[..., feature_count] = served_per_uav / max(settings.clusters)
        observations[..., feature_count + 1] = OBSERVATION_SCALE * time
        # The UAV's number, one-hot.
        observations[..., feature_count + 2 :] = np.eye(agents)
        state = np.full((episodes, self.spaces.state), time, np.float32)
        state[:, :-1] = uav_features.reshape(episodes, agents * feature_count)
        return Observed(observations, state)


def _draw_uniform(rngs: Sequence[np.random.Generator], count: int) -> Array:
    """Draw a row of `count` uniform values between 0 and 1 from each generator."""
    values = np.empty((len(rngs), count))
    for rng, row in zip(rngs, values, strict=True):
        rng.random(out=row)
    return values


def _generate_layout(settings: UavSettings, cluster_of: Array) -> tuple[Array, Array]:
    """Place the clusters' centres in cells away from the edge, and the users uniformly in a disc around them."""
    rng = np.random.default_rng(settings.layout)  # `layout` is the seed
    cells = 1 + np.floor(rng.random((len(settings.clusters), CENTRE_CANDIDATES, 2)) * (settings.side - 2))
    centres = cells[0, :1]
    for candidates in cells[1:]:
        nearest = ((candidates[:, None] - centres) ** 2).sum(2).min(1)
        centres = np.vstack([centres, candidates[nearest.argmax()]])
    area_fraction, angle_fraction = rng.random((2, len(cluster_of)))
    offsets = (
        settings.spread
        * np.sqrt(area_fraction)[:, None]
        * np.stack([np.cos(2 * np.pi * angle_fraction), np.sin(2 * np.pi * angle_fraction)], 1)
    )
    return centres, np.clip(centres[cluster_of] + offsets, 0, settings.side - 1)


def _busy_schedule(settings: UavSettings) -> Array:
    """Return whether each cluster is busy in each step, as bool (T, K).

    The largest cluster always is. Each of the others is busy for half of the episode. Their periods start at even
    intervals, and wrap around the episode's end.
    """
    smaller_clusters = len(settings.clusters) - 1
    start_steps = np.arange(smaller_clusters) * settings.steps // max(smaller_clusters, 1)
    is_busy = (np.arange(settings.steps)[:, None] - start_steps) % settings.steps < settings.steps / 2
    return np.insert(is_busy, int(np.argmax(settings.clusters)), True, axis=1)
