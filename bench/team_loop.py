"""The baseline of bench/teams.py: multi-agent reinforcement learning as one would write it for a single process.

It implements value decomposition networks (VDN; Sunehag et al. 2018), in which the team's Q-value is the sum of the
agents' Q-values. It uses ordinary modules, one loss, torch's fused Adam, and a replay buffer in tensors.
"""

from __future__ import annotations

from copy import deepcopy
from itertools import pairwise

import numpy as np
import torch
from torch import nn

from fog_learning.environments.opening import open_environment
from fog_learning.job.sections import JobFile
from fog_learning.methods.marl.plan import team_settings_of


def train(job: JobFile) -> tuple[int, float]:
    """Do the episodes and updates of a VDN job whose episodes all have the same length.

    Each round first learns from the replay buffer. It then plays a batch of episodes, of which the first ones explore
    and are stored, and the others are greedy and only evaluate.

    Return the number of updates, and the mean return of the last round's evaluation episodes.
    """
    plan = team_settings_of(job)
    batch_size = job.train.batch_size
    rounds = job.train.rounds
    environment = open_environment(plan.environment, plan.agents)
    rng = np.random.default_rng(job.seed)
    spaces = environment.spaces
    exploring_episodes = plan.episodes
    torch.manual_seed(job.seed)
    widths = [*spaces.observation, *job.model["hidden"], spaces.actions]
    networks = nn.ModuleList(
        nn.Sequential(*[layer for pair in pairwise(widths) for layer in (nn.Linear(*pair), nn.ReLU())][:-1])
        for _ in range(plan.agents)
    )
    targets = deepcopy(networks)
    adam = torch.optim.Adam(networks.parameters(), lr=job.train.lr, fused=True)
    observations, next_observations = torch.empty(2, plan.agents, plan.replay, *spaces.observation)
    actions = torch.empty(plan.agents, plan.replay, 1, dtype=torch.int64)
    rewards, discounts = torch.empty(2, plan.replay)
    evaluation_seeds = rng.integers(2**31, size=plan.rated_episodes).tolist()
    stored_transitions = 0
    updates_done = 0
    evaluated_return = 0.0
    for round_number in range(1, rounds + 1):
        for _ in range(plan.updates if stored_transitions >= batch_size else 0):
            ids = torch.randint(min(stored_transitions, plan.replay), (batch_size,))
            with torch.no_grad():
                best_next_value = torch.stack(
                    [
                        target(rows).amax(1)
                        for target, rows in zip(targets, next_observations.index_select(1, ids), strict=True)
                    ]
                ).sum(0)
            agent_batches = zip(networks, observations.index_select(1, ids), actions.index_select(1, ids), strict=True)
            agent_values = [network(rows).gather(1, chosen) for network, rows, chosen in agent_batches]
            team_value = torch.cat(agent_values, 1).sum(1)
            adam.zero_grad()
            nn.functional.mse_loss(team_value, rewards[ids] + discounts[ids] * best_next_value).backward()
            adam.step()
            updates_done += 1
            if updates_done % plan.target_every == 0:
                targets.load_state_dict(networks.state_dict())
        observed = environment.reset(rng.integers(2**31, size=exploring_episodes).tolist() + evaluation_seeds)
        current = torch.tensor(observed.observations).swapaxes(0, 1)
        epsilon = plan.explore.epsilon(round_number, rounds)
        evaluated_return = 0.0
        for _ in range(spaces.steps):
            with torch.no_grad():
                chosen_actions = torch.stack(
                    [network(rows).argmax(1) for network, rows in zip(networks, current, strict=True)], 1
                ).numpy()
            shape = (exploring_episodes, plan.agents)
            np.copyto(
                chosen_actions[:exploring_episodes],
                rng.integers(spaces.actions, size=shape),
                where=rng.random(shape) < epsilon,
            )
            step = environment.step(chosen_actions)
            replay_indices = torch.arange(stored_transitions, stored_transitions + exploring_episodes) % plan.replay
            before, current = current, torch.tensor(step.observed.observations).swapaxes(0, 1)
            observations[:, replay_indices] = before[:, :exploring_episodes]
            next_observations[:, replay_indices] = current[:, :exploring_episodes]
            actions[:, replay_indices, 0] = torch.from_numpy(chosen_actions[:exploring_episodes].T)
            rewards[replay_indices] = torch.tensor(step.team[:exploring_episodes])
            discounts[replay_indices] = plan.discount * torch.from_numpy(~step.terminated[:exploring_episodes])
            stored_transitions += exploring_episodes
            evaluated_return += float(step.team[exploring_episodes:].mean())
    return updates_done, evaluated_return
