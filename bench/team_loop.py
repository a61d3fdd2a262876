"""Value decomposition as one would write it for one process: ordinary modules, one loss, torch's fused Adam, the replay in tensors."""

from __future__ import annotations

from copy import deepcopy
from itertools import pairwise

import numpy as np
import torch
from torch import nn

from fog_learning.job.sections import JobFile
from fog_learning.research.environments.opening import open_environment
from fog_learning.research.marl.plan import team_plan


def train(job: JobFile) -> tuple[int, float]:
    """The episodes and updates of a job of vdn whose episodes all have the same length. Returns (updates, the last rated return)."""
    plan, size, rounds = team_plan(job), job.train.batch_size, job.train.rounds
    environment, random = open_environment(plan.environment, plan.agents), np.random.default_rng(job.seed)
    spaces, exploring = environment.spaces, plan.episodes
    torch.manual_seed(job.seed)
    widths = [*spaces.observation, *job.model["hidden"], spaces.actions]
    networks = nn.ModuleList(
        nn.Sequential(*[layer for pair in pairwise(widths) for layer in (nn.Linear(*pair), nn.ReLU())][:-1]) for _ in range(plan.agents)
    )
    targets, adam = deepcopy(networks), torch.optim.Adam(networks.parameters(), lr=job.train.lr, fused=True)
    seen, following = torch.empty(2, plan.agents, plan.replay, *spaces.observation)
    actions, (rewards, discounts) = torch.empty(plan.agents, plan.replay, 1, dtype=torch.int64), torch.empty(2, plan.replay)
    rated = random.integers(2**31, size=plan.rated_episodes).tolist()
    stored, done, gain = 0, 0, 0.0
    for number in range(1, rounds + 1):
        for _ in range(plan.updates if stored >= size else 0):
            ids = torch.randint(min(stored, plan.replay), (size,))
            with torch.no_grad():
                best = torch.stack([target(rows).amax(1) for target, rows in zip(targets, following.index_select(1, ids), strict=True)]).sum(0)
            own = zip(networks, seen.index_select(1, ids), actions.index_select(1, ids), strict=True)
            team = torch.cat([network(rows).gather(1, chosen) for network, rows, chosen in own], 1).sum(1)
            adam.zero_grad()
            nn.functional.mse_loss(team, rewards[ids] + discounts[ids] * best).backward()  # type: ignore[no-untyped-call]
            adam.step()
            if (done := done + 1) % plan.target_every == 0:
                targets.load_state_dict(networks.state_dict())
        observed = environment.reset(random.integers(2**31, size=exploring).tolist() + rated)
        now, chance, gain = torch.tensor(observed.observations).swapaxes(0, 1), plan.explore.chance(number, rounds), 0.0
        for _ in range(spaces.steps):
            with torch.no_grad():
                moves = torch.stack([network(rows).argmax(1) for network, rows in zip(networks, now, strict=True)], 1).numpy()
            shape = (exploring, plan.agents)
            np.copyto(moves[:exploring], random.integers(spaces.actions, size=shape), where=random.random(shape) < chance)
            step, places = environment.step(moves), torch.arange(stored, stored + exploring) % plan.replay
            before, now = now, torch.tensor(step.observed.observations).swapaxes(0, 1)
            seen[:, places], following[:, places] = before[:, :exploring], now[:, :exploring]
            actions[:, places, 0], rewards[places] = torch.from_numpy(moves[:exploring].T), torch.tensor(step.team[:exploring])
            discounts[places] = plan.discount * torch.from_numpy(~step.terminated[:exploring])
            stored, gain = stored + exploring, gain + float(step.team[exploring:].mean())
    return done, gain
