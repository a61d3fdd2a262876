"""A team learns layouts that it has never seen, from three starts: meta-learned, simply trained on the same layouts, and random."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, Final

from msgspec import Struct

from fog_lab.papers.base import ExperimentSettings, Line, Outcome, Plot, ResultTable, above, difference, mean_row
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.local import run_local

META, POOLED, RANDOM = "meta-learned", "simply trained", "random"
LAYOUTS: Final = 1000
"""Each seed has so many layouts of its own: the first half for training, the second one unseen."""
RATES: Final = {META: 0.01, POOLED: 0.003, RANDOM: 0.01}
"""Start -> the learning rate, in its training and on an unseen layout."""
Curves = Mapping[str, Sequence[Sequence[float]]]
"""Start -> for each seed, the served fraction after each round."""


class StartsTrial(Struct, frozen=True, kw_only=True):
    layouts: int = 24
    """In training, one trial each."""
    unseen: int = 5
    rounds: int = 6
    """Of a trial, and on an unseen layout."""
    updates: int = 30
    """Of each of these rounds but the first."""
    step: float = 0.1
    episodes: int = 32
    """Of a round that explore, and as many that are rated on an unseen layout."""
    steps: int = 25
    """Of an episode."""

    def job(self, start: str, seed: int, layout: int, rounds: int, **keys: Any) -> JobFile:
        method = {"name": "marl", "mix": "vdn", "agents": 3, "environment": {"name": "uav", "layout": LAYOUTS * seed + layout, "steps": self.steps}}
        method |= {"episodes": self.episodes, "rated_episodes": 1, "updates": self.updates, "discount": 0.8, "replay": 20_000}
        method |= {"target_every": 5, "explore": {"first": 1.0, "last": 0.05, "over": 0.5}, **keys}
        train = {"rounds": rounds, "batch_size": 128, "optimizer": "adam", "lr": RATES[start]}
        return job_from({"name": "starts", "method": method, "model": {"name": "mlp", "hidden": [64, 64]}, "train": train, "seed": seed})

    def served(self, start: str, seed: int) -> list[float]:
        """After each round, in the mean of the unseen layouts. The trained starts have had the same number of updates."""
        training: dict[str, dict[str, Any]] = {
            META: {"rounds": self.layouts * self.rounds, "meta": {"rounds": self.rounds, "step": self.step}},
            POOLED: {"rounds": self.layouts * (self.rounds - 1) + 1, "target_every": 30},
        }
        with TemporaryDirectory() as folder:
            files = {}
            if start != RANDOM:
                trained = run_local(self.job(start, seed, 0, layouts=self.layouts, **training[start]))
                for slot, weights in sorted(trained.own.items()):
                    files[f"start-{slot}"] = file = f"{folder}/{slot}.safetensors"
                    Path(file).write_bytes(trained.backend.encode(weights))
            job = partial(self.job, start, seed, rounds=self.rounds, rated_episodes=self.episodes, starts=list(files))
            runs = [run_local(job(LAYOUTS // 2 + at), backend=partial(torch_backend, weights=files)) for at in range(self.unseen)]
        return [fmean(run.history[index].numbers["served"] for run in runs) for index in range(self.rounds)]


def run(settings: ExperimentSettings, trial: StartsTrial | None = None) -> Outcome:
    """trial: for tests."""
    trial = trial or (StartsTrial(layouts=6, unseen=2, step=0.3) if settings.quick else StartsTrial())
    seeds, updates = settings.repeat(full=6, quick=1), [index * trial.updates for index in range(trial.rounds)]
    curves = settings.by_seed({start: partial(trial.served, start) for start in (META, POOLED, RANDOM)}, seeds)
    means = {start: [fmean(curve[1:]) for curve in each] for start, each in curves.items()}
    span = f"mean after {updates[1]} to {updates[-1]} updates"
    columns = {f"after {count} updates": _after(curves, index) for index, count in enumerate(updates)} | {span: means}
    lines = [Line(start, [(count, fmean(_after(curves, index)[start])) for index, count in enumerate(updates)]) for start in curves]
    return Outcome(
        rows=[mean_row(start, column, values[start], "served") for start in curves for column, values in columns.items()],
        tables=[_gains(columns)],
        plots=[Plot(name="served", title="Unseen layouts", x="updates", y="served fraction", lines=lines)],
        setting={name: getattr(trial, name) for name in trial.__struct_fields__} | {"learning rates": RATES, "seeds": list(seeds)},
        findings=[
            above(f"the {META} start serves more than the {other} one, in the {span}", means[META], means[other]) for other in (RANDOM, POOLED)
        ],
        assumptions=[
            "The paper has MAML and another field; ours is deep Q-learning with VDN and Reptile, which is of first order. "
            "Its figure, up to 53.8 % faster convergence, does not compare.",
            f"Both trained starts have had {trial.layouts * updates[-1]} updates on the same {trial.layouts} layouts. "
            "Simply trained: the next layout in each round, one replay for all, and one optimiser.",
            "A seed has its own initial weights, layouts and episodes, the same for all starts; ± is the standard deviation over seeds.",
            "Learning rates, target network updates, discount and step were chosen from a few values on the seeds 100 and 101, "
            "with a plain loop of the same algorithm.",
        ],
        simulated=["Training is real (torch, CPU), by the same state machines as on a fleet, in one process without links. The field is a model."],
    )


def _after(curves: Curves, index: int) -> dict[str, list[float]]:
    return {start: [curve[index] for curve in each] for start, each in curves.items()}


def _gains(columns: Mapping[str, Mapping[str, Sequence[float]]]) -> ResultTable:
    pairs = ((META, RANDOM), (META, POOLED), (POOLED, RANDOM))
    rows = [
        [column, *("{:+.3f} ({:+.3f} to {:+.3f})".format(*difference(values[ours], values[other])) for ours, other in pairs)]
        for column, values in columns.items()
    ]
    return ResultTable("Paired differences of the served fraction, with 95 % intervals", ("", *(" − ".join(pair) for pair in pairs)), rows)
