"""One run of the multi-agent reinforcement learning (MARL) experiments `marl-uav` and `marl-agents`.

A team of drones (UAVs) learns by deep Q-learning in one process, and is then evaluated on unseen episodes. Its score is
the fraction of the ground users' requests that it serves. A round consists of some updates (optimiser steps), followed
by new episodes.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from statistics import fmean
from typing import Any, Final

from msgspec import Struct, to_builtins
from msgspec.structs import asdict, replace

from fog_common.wire.byte_counters import ByteUse
from fog_lab.papers.base import mean_interval
from fog_lab.papers.fixed_fleet import FixedFleet, FixedTask, star_tasks
from fog_learning.data.random_streams import stream
from fog_learning.environments.animation.flight import FlightRecord, record_flight
from fog_learning.environments.episodes import play_episodes
from fog_learning.environments.greedy import greedy_policy
from fog_learning.environments.opening import open_environment
from fog_learning.environments.settings import UavSettings
from fog_learning.methods.marl.plan import team_settings_of
from fog_learning.models import resolve_model
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_sim.local import run_local
from fog_sim.runs.progress import report_progress

UAV_SETTINGS: Final = UavSettings()
INDIVIDUAL_REWARD = "independent, own requests"
SPLIT_REWARD = "independent, split credit"
TEAM_REWARD = "team"
SINGLE_AGENT = "single"
LEARNERS: Final = {
    SINGLE_AGENT: {"mix": "single"},
    INDIVIDUAL_REWARD: {"mix": "independent", "reward": "own"},
    SPLIT_REWARD: {"mix": "independent", "reward": "split"},
    TEAM_REWARD: {"mix": "team"},
    "vdn": {"mix": "vdn"},
    "qmix": {"mix": "qmix"},
}
"""The job's `method` settings for each compared way of learning.

`single` is one network that chooses the joint action. `independent` agents learn from what each would earn alone
(`own`) or from their part of the team's reward (`split`), and `team` agents from all of it. `vdn` (value decomposition,
Sunehag et al. 2018) trains the sum of the agents' Q-values, and `qmix` (Rashid et al. 2018) a learned monotonic mix.
"""
TUNED_KEYS: Final = {"discount": 0.9, "replay": 4000, "explore": {"last": 0.1, "over": 0.3}}
"""The `method` settings that all learners share, as in examples/marl-uav.yaml.

The exploration rate falls to `last` over the fraction `over` of the training.
"""
SMOOTHING_ROUNDS: Final = 10
"""The window, in rounds, of the moving average that smooths a curve."""
EVALUATION_NOTE: Final = (
    "Served fraction and return are those of the last networks, without exploration, "
    "in episodes that were neither learned from nor evaluated before. Intervals are 95 % by Student's t over the seeds."
)
LOCAL_MODE_NOTE: Final = (
    "Learning is real (torch, CPU), by the method's own code, run in one process without a network. "
    "The UAVs and their users are simulated."
)


class TeamResult(Struct, frozen=True):
    """The result of training one team.

    `served` and `returned` are the served fraction and the mean return of the final networks in the unseen episodes.
    `flight` records the first of those episodes.
    """

    served: float
    returned: float
    curve: list[tuple[int, float]]
    """For each round, the updates so far and the served fraction in the evaluation episodes."""
    cpu_s: float
    """The CPU seconds of the entire job, including its episodes."""
    flight: FlightRecord

    def smoothed_curve(self) -> list[tuple[int, float]]:
        """Return the curve as a moving average over the last SMOOTHING_ROUNDS rounds."""
        values = [served for _, served in self.curve]
        return [
            (updates, fmean(values[max(0, end - SMOOTHING_ROUNDS) : end]))
            for end, (updates, _) in enumerate(self.curve, 1)
        ]

    def updates_to_reach(self, share: float) -> int:
        """Return the number of updates until the smoothed curve first reaches this share of its last value."""
        curve = self.smoothed_curve()
        return next(updates for updates, served in curve if served >= share * curve[-1][1])


class UpdateBytes(Struct, frozen=True):
    """The bytes that all nodes send in a round, including its episodes, divided by the round's updates."""

    measured: float
    """The bytes of full frames and their acknowledgements."""
    payload: float
    formulas: dict[str, float]
    """The bytes that the method's traffic model predicts, by the title of the formula."""


class UavTeam(Struct, frozen=True, kw_only=True):
    """The parameters of a team's job. `rounds` counts the rounds with updates, which follow one round without any."""

    agents: int = 3
    rounds: int = 100
    updates: int = 50
    hidden: int = 64
    batch: int = 128
    lr: float = 0.002
    unseen_episodes: int = 500

    def spec(self, learners: str, seed: int) -> dict[str, Any]:
        """Return the job file. `learners` is a key of LEARNERS."""
        return {
            "name": "marl",
            "method": {
                "name": "marl",
                "environment": {"name": "uav"},
                "agents": self.agents,
                "updates": self.updates,
                **TUNED_KEYS,
                **LEARNERS[learners],
            },
            "model": {"name": "mlp", "hidden": [self.hidden, self.hidden]},
            "train": {"rounds": self.rounds + 1, "batch_size": self.batch, "optimizer": "adam", "lr": self.lr},
            "seed": seed,
        }

    def train_and_evaluate(self, learners: str, seed: int) -> TeamResult:
        """Train the team and evaluate it on unseen episodes, which are the same for all learners of a seed."""
        job = job_from(self.spec(learners, seed))
        has_joint_actions = learners == SINGLE_AGENT
        started_at = time.process_time()
        run = run_local(job, on_round=lambda closed_rounds, rounds: report_progress(closed_rounds / rounds))
        cpu_s = time.process_time() - started_at
        assert isinstance(run.backend, TorchBackend)
        # `run.own` holds each agent's final weights by its number.
        networks = [run.backend.models.build_module() for _ in run.own]
        for agent, network in enumerate(networks):
            network.load_state_dict(run.own[agent])
        policy = greedy_policy(networks)
        seeds = self._unseen_episode_seeds(seed)
        totals = play_episodes(open_environment(UAV_SETTINGS, self.agents, has_joint_actions), policy, seeds)
        curve = [(int(record.numbers["updates_so_far"]), record.numbers["served"]) for record in run.history]
        return TeamResult(
            totals.served_ratio or 0.0,
            float(totals.returns.mean()),
            curve,
            cpu_s,
            record_flight(UAV_SETTINGS, self.agents, policy, seeds[0], has_joint_actions),
        )

    def random_served_fraction(self, seed: int) -> float:
        """The served fraction of UAVs that take random actions in the unseen episodes."""
        environment = open_environment(UAV_SETTINGS, self.agents)
        rng = stream("random flight", seed)
        totals = play_episodes(
            environment,
            lambda observations: rng.randint(environment.spaces.actions, size=observations.shape[:2]),
            self._unseen_episode_seeds(seed),
        )
        return totals.served_ratio or 0.0

    def measure_update_bytes(self, learners: str) -> UpdateBytes:
        """Measure the bytes of round 2, the first with updates, on a simulated fleet.

        Each agent has a node. So do the server that combines their Q-values, and the "world" that runs the environment.
        """
        spec = replace(self, rounds=1).spec(learners, 0)
        fixed_fleet = FixedFleet(
            spec,
            [*star_tasks(spec, job_from(spec).nodes.count or self.agents), FixedTask("world", "world")],  # name, role
        )
        # For each round, the bytes sent up to its end, by purpose (payload, headers and so on).
        sent: dict[int, dict[ByteUse, int]] = {}
        fixed_fleet.on_round = lambda round_number: sent.update({round_number: fixed_fleet.results_so_far().parts})
        history = fixed_fleet.run().history
        method, method_settings = resolve_method(fixed_fleet.job)
        assert method.traffic is not None
        traffic = method.traffic(
            fixed_fleet.job, method_settings, resolve_model(fixed_fleet.job.model, None, None, None), history[1:], None
        )
        assert traffic is not None
        # `traffic.steps` is the number of updates in round 2.
        bytes_by_use = {use: (size - sent[1][use]) / traffic.steps for use, size in sent[2].items()}
        return UpdateBytes(
            sum(bytes_by_use.values()),
            bytes_by_use["payload"],
            {title: size / traffic.steps for title, size in traffic.comparison_bytes.items()},
        )

    def setting(self, seeds: Sequence[int]) -> dict[str, Any]:
        """Return the parameters to list in the report."""
        method_settings = to_builtins(team_settings_of(job_from(self.spec(TEAM_REWARD, 0))))
        # `rated_episodes` is the number of evaluation episodes in a round.
        keys = ("episodes", "rated_episodes", "discount", "target_every", "replay", "explore")
        return asdict(self) | {key: method_settings[key] for key in keys} | {"seeds": list(seeds)}

    def _unseen_episode_seeds(self, seed: int) -> list[int]:
        return list(map(int, stream("unseen episodes", seed).randint(2**31, size=self.unseen_episodes)))


def format_with_interval(values: Sequence[float], format_spec: str = ".3f") -> str:
    """The mean, and its 95 % interval if there are several values."""
    mean, low, high = mean_interval(values)
    if len(values) > 1:
        return f"{mean:{format_spec}} ({low:{format_spec}} to {high:{format_spec}})"
    return f"{mean:{format_spec}}"
