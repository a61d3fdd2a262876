"""One run of the experiments `marl-uav` and `marl-agents`: a team of UAVs learns in the local mode, and then flies episodes that nobody has seen."""

from __future__ import annotations

import time
from collections.abc import Sequence
from statistics import fmean
from typing import Any, Final

from msgspec import Struct, to_builtins
from msgspec.structs import asdict, replace

from fog_common.wire.byte_counters import ByteUse
from fog_lab.papers.base import difference
from fog_lab.papers.stage import Stage, StageTask, star
from fog_learning.data.random_streams import stream
from fog_learning.models import resolve_model
from fog_learning.research.environments.animation.flight import FlightRecord, record_flight
from fog_learning.research.environments.episodes import play_episodes
from fog_learning.research.environments.greedy import greedy_policy
from fog_learning.research.environments.opening import open_environment
from fog_learning.research.environments.settings import UavSettings
from fog_learning.research.marl.plan import team_plan
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_sim.local import run_local
from fog_sim.runs.progress import advance

UAV: Final = UavSettings()
OWN, SPLIT, TEAM, JOINT = "independent, own requests", "independent, split credit", "team", "single"
LEARNERS: Final = {
    JOINT: {"mix": "single"},
    OWN: {"mix": "independent", "reward": "own"},
    SPLIT: {"mix": "independent", "reward": "split"},
    TEAM: {"mix": "team"},
    "vdn": {"mix": "vdn"},
    "qmix": {"mix": "qmix"},
}
"""Name -> keys of the job's method."""
TUNED: Final = {"discount": 0.9, "replay": 4000, "explore": {"last": 0.1, "over": 0.3}}
"""Keys of the method for all learners, as in examples/marl-uav.yaml."""
SMOOTHED: Final = 10
"""Rounds of which a point of a curve is the mean."""
RATED: Final = (
    "Served fraction and return are those of the last networks, without exploration, "
    "in episodes that were neither learned from nor evaluated before. Intervals are 95 % by Student's t over the seeds."
)
LOCAL: Final = "Learning is real (torch, CPU), by the state machines and ops of the method in the local mode. The UAVs and their users are a model."


class Flown(Struct, frozen=True):
    """served, returned: of the final networks in the unseen episodes; flight: the first of these."""

    served: float
    returned: float
    curve: list[tuple[int, float]]
    """(updates so far, served fraction of the rated episodes) by round."""
    cpu_s: float
    """Of the whole job, with its episodes."""
    flight: FlightRecord

    def smoothed(self) -> list[tuple[int, float]]:
        """Each round with the mean of the last SMOOTHED rounds up to it."""
        values = [served for _, served in self.curve]
        return [(updates, fmean(values[max(0, at - SMOOTHED) : at])) for at, (updates, _) in enumerate(self.curve, 1)]

    def updates_to(self, share: float) -> int:
        """Until the smoothed curve first reaches this share of its last value."""
        curve = self.smoothed()
        return next(updates for updates, served in curve if served >= share * curve[-1][1])


class UpdateBytes(Struct, frozen=True):
    """Of all nodes in a round with its episodes, divided by the round's updates."""

    measured: float
    """Whole frames and their acknowledgements."""
    payload: float
    formulas: dict[str, float]
    """As the method's `traffic` names them."""


class UavTeam(Struct, frozen=True, kw_only=True):
    """rounds: with updates; one without comes before them."""

    agents: int = 3
    rounds: int = 100
    updates: int = 50
    hidden: int = 64
    batch: int = 128
    lr: float = 0.002
    unseen_episodes: int = 500

    def spec(self, learners: str, seed: int) -> dict[str, Any]:
        """The job file. learners: a name of LEARNERS."""
        return {
            "name": "marl",
            "method": {"name": "marl", "environment": {"name": "uav"}, "agents": self.agents, "updates": self.updates, **TUNED, **LEARNERS[learners]},
            "model": {"name": "mlp", "hidden": [self.hidden, self.hidden]},
            "train": {"rounds": self.rounds + 1, "batch_size": self.batch, "optimizer": "adam", "lr": self.lr},
            "seed": seed,
        }

    def flown(self, learners: str, seed: int) -> Flown:
        """The unseen episodes are the same for all learners of a seed."""
        job, joint, began = job_from(self.spec(learners, seed)), learners == JOINT, time.process_time()
        run = run_local(job, on_round=lambda closed, rounds: advance(closed / rounds))
        cpu_s = time.process_time() - began
        assert isinstance(run.backend, TorchBackend)
        networks = [run.backend.models.built() for _ in run.own]
        for slot, network in enumerate(networks):
            network.load_state_dict(run.own[slot])
        policy, seeds = greedy_policy(networks), self._unseen(seed)
        sums = play_episodes(open_environment(UAV, self.agents, joint), policy, seeds)
        curve = [(int(record.numbers["updates_so_far"]), record.numbers["served"]) for record in run.history]
        return Flown(sums.served_ratio or 0.0, float(sums.returns.mean()), curve, cpu_s, record_flight(UAV, self.agents, policy, seeds[0], joint))

    def at_random(self, seed: int) -> float:
        """The served fraction of UAVs that take random actions in the unseen episodes."""
        field, random = open_environment(UAV, self.agents), stream("random flight", seed)
        sums = play_episodes(field, lambda seen: random.randint(field.spaces.actions, size=seen.shape[:2]), self._unseen(seed))
        return sums.served_ratio or 0.0

    def update_bytes(self, learners: str) -> UpdateBytes:
        """Of the first round with updates, on the stage, with a node for each task."""
        spec = replace(self, rounds=1).spec(learners, 0)
        stage = Stage(spec, [*star(spec, job_from(spec).nodes.count or self.agents), StageTask("world", "world")])
        sent: dict[int, dict[ByteUse, int]] = {}
        stage.on_round = lambda number: sent.update({number: stage.so_far().parts})
        history, (method, plan) = stage.run().history, resolve_method(stage.job)
        assert method.traffic is not None
        count = method.traffic(stage.job, plan, resolve_model(stage.job.model, None, None, None), history[1:], None)
        assert count is not None
        parts = {use: (size - sent[1][use]) / count.steps for use, size in sent[2].items()}
        return UpdateBytes(sum(parts.values()), parts["payload"], {title: size / count.steps for title, size in count.compared.items()})

    def setting(self, seeds: Sequence[int]) -> dict[str, Any]:
        """For the report."""
        plan = to_builtins(team_plan(job_from(self.spec(TEAM, 0))))
        keys = ("episodes", "rated_episodes", "discount", "target_every", "replay", "explore")
        return asdict(self) | {key: plan[key] for key in keys} | {"seeds": list(seeds)}

    def _unseen(self, seed: int) -> list[int]:
        return list(map(int, stream("unseen episodes", seed).randint(2**31, size=self.unseen_episodes)))


def with_interval(values: Sequence[float], form: str = ".3f") -> str:
    """The mean, and its 95 % interval if there are several values."""
    mean, low, high = difference(values, [0.0] * len(values))
    return f"{mean:{form}}" + (f" ({low:{form}} to {high:{form}})" if len(values) > 1 else "")
