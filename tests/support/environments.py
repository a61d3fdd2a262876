"""Environments for multi-agent reinforcement learning as a user might write them, with optional faults.

Tests name them in a job to check that a correct one trains, and that a broken one gets a clear error.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from os import getcwd  # noqa: F401  # A function of another package, which a job must not reach through this module.

import numpy as np

from foglearn.environments import Observed, Spaces, Stepped


class Signals:
    """A batch of episodes in which each agent sees one of two signals, and earns 1 by repeating it.

    `fault` names what goes wrong in the step `at`. A fault in a single value hits the last episode and the last agent.
    In the result of a step, `team` is the team's reward and `own` is each agent's.
    """

    def __init__(self, agents: int, steps: int, fault: str = "", at: int = 2, **spaces: object) -> None:
        self.spaces = Spaces(
            **{"agents": agents, "observation": (2,), "actions": 2, "state": 1, "steps": steps} | spaces
        )
        self.fault = fault
        self.at = at
        if fault == "exits at once":
            sys.exit(3)

    def reset(self, seeds: Sequence[int]) -> Observed:
        self.signals = np.stack(
            [
                np.random.default_rng(seed).integers(2, size=(self.spaces.steps + 1, self.spaces.agents))
                for seed in seeds
            ],
            1,
        )
        self.step_number = 0
        return self._observed()

    def step(self, actions: np.ndarray) -> Stepped:
        agent_rewards = (actions == self.signals[self.step_number]).astype(float)
        self.step_number += 1
        all_false = np.zeros(len(agent_rewards), bool)
        stepped = Stepped(
            self._observed(), agent_rewards.sum(1), agent_rewards, agent_rewards.copy(), all_false, all_false.copy()
        )
        match self.fault if self.step_number == self.at else "":
            case "infinity":
                stepped.own[-1, -1] = np.inf
            case "ends":
                stepped.terminated[-1] = True
            case "loses an agent":
                return stepped._replace(own=agent_rewards[:, :-1])
            case "list":
                return stepped._replace(team=stepped.team.tolist())
            case "flags of numbers":
                return stepped._replace(truncated=stepped.team)
            case "served alone":
                return stepped._replace(served=stepped.team)
            case "tuple":
                return tuple(stepped)
            case "raises":
                raise ValueError("the radio\nis off")
            case "exits":
                sys.exit(3)
        return stepped

    def _observed(self) -> Observed:
        observations = np.eye(2)[self.signals[self.step_number]]
        if self.fault == "nan" and self.step_number == self.at:
            observations[-1, -1, 0] = np.nan
        return Observed(observations, np.ones((len(observations), 1)))


def corridor(fault: str = "") -> object:
    """Return a PettingZoo parallel environment, which is broken in the way that `fault` names.

    Two agents start in cell 0, and move by the actions -1, 0 and 1 until both are in cell 2.
    """
    from gymnasium.spaces import Box, Discrete
    from pettingzoo import ParallelEnv

    class Corridor(ParallelEnv):
        possible_agents = ("left", "right")
        state_space = Box(0, 2, (2,))

        def observation_space(self, agent: str) -> Discrete:
            return Discrete(4 if fault == "unequal" and agent == "right" else 3)

        def action_space(self, agent: str) -> Discrete:
            return Discrete(3, start=-1)

        def state(self) -> np.ndarray:
            return np.array(list(self.cells.values()))

        def reset(self, seed: int | None = None, options: object = None) -> tuple[dict, dict]:
            self.cells = dict.fromkeys(self.possible_agents, 0)
            return self.cells, {}

        def step(self, actions: dict[str, int]) -> tuple[dict, ...]:
            self.cells = {name: min(2, max(0, cell + actions[name])) for name, cell in self.cells.items()}
            at_goal = {name: cell == 2 for name, cell in self.cells.items()}
            terminations = at_goal if fault == "leaves" else dict.fromkeys(at_goal, all(at_goal.values()))
            observations = {"left": self.cells["left"]} if fault == "vanishes" else self.cells
            rewards = {name: float(is_at_goal) for name, is_at_goal in at_goal.items()}
            truncations = dict.fromkeys(at_goal, False)
            return observations, rewards, terminations, truncations, {}

    return Corridor()
