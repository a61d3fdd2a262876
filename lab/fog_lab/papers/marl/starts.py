"""Measures how fast a team of drones (UAVs) learns a new task from three initialisations ("starts" in the report).

The UAVs learn where to fly to serve ground users, by deep Q-learning with value decomposition (VDN). A task is a
layout, one placement of those users, and the score is the fraction of their requests that are served. The initial
weights are meta-learned with Reptile (Nichol et al. 2018), trained jointly on the same layouts, or random. The
experiment follows Hu et al. 2021.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import asdict

from fog_lab.papers.base import (
    ExperimentOutcome,
    ExperimentSettings,
    Plot,
    PlotLine,
    ResultTable,
    mean_row,
    paired_difference,
    verdict_above,
)
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.local import run_local

META_LEARNED = "meta-learned"
JOINTLY_TRAINED = "simply trained"
"""Ordinary training on all the training layouts in turn, without meta-learning."""
RANDOM_INIT = "random"
LAYOUTS_PER_SEED: Final = 1000
"""The number of layouts reserved for each seed. The first half is for training, and the second half stays unseen."""
LEARNING_RATES: Final = {META_LEARNED: 0.01, JOINTLY_TRAINED: 0.003, RANDOM_INIT: 0.01}
"""The learning rate of each initialisation, both in its own training and on an unseen layout."""
Curves = Mapping[str, Sequence[Sequence[float]]]
"""For each initialisation and seed, the served fraction after each round."""


class InitialisationStudy(Struct, frozen=True, kw_only=True):
    """The parameters of the study. `step` is the step size of meta-learning (Reptile)."""

    layouts: int = 24
    """The number of training layouts. Meta-learning adapts to each of them once."""
    unseen: int = 5
    """The number of layouts on which the initialisations are compared."""
    rounds: int = 6
    """The rounds spent on one layout, both in meta-learning and on an unseen layout."""
    updates: int = 30
    """The optimiser steps in each of these rounds except the first."""
    step: float = 0.1
    episodes: int = 32
    """The exploring episodes per round. On an unseen layout, as many more are played for evaluation."""
    steps: int = 25
    """The steps of an episode."""

    def job(self, initialisation: str, seed: int, layout: int, rounds: int, **method_keys: Any) -> JobFile:
        """Return a multi-agent reinforcement learning job. `method_keys` override settings of its `method` section.

        There, `rated_episodes` counts a round's evaluation episodes, `target_every` is the number of optimiser steps
        between refreshes of the target network, and `starts` names each agent's (UAV's) initial weights.
        """
        method = {
            "name": "marl",
            "mix": "vdn",
            "agents": 3,
            "environment": {"name": "uav", "layout": LAYOUTS_PER_SEED * seed + layout, "steps": self.steps},
        }
        method |= {
            "episodes": self.episodes,
            "rated_episodes": 1,
            "updates": self.updates,
            "discount": 0.8,
            "replay": 20_000,
        }
        # The probability of a random action falls from `first` to `last`, and `over` is the fraction of the rounds that
        # this takes.
        method |= {"target_every": 5, "explore": {"first": 1.0, "last": 0.05, "over": 0.5}, **method_keys}
        train = {"rounds": rounds, "batch_size": 128, "optimizer": "adam", "lr": LEARNING_RATES[initialisation]}
        return job_from(
            {
                "name": "starts",
                "method": method,
                "model": {"name": "mlp", "hidden": [64, 64]},
                "train": train,
                "seed": seed,
            }
        )

    def served_fraction_curve(self, initialisation: str, seed: int) -> list[float]:
        """Return the served fraction after each round, averaged over the unseen layouts.

        Both trained initialisations get the same number of updates beforehand.
        """
        # A first round only fills the replay buffer. Meta-learning has one on every layout, and joint training has only
        # one.
        training: dict[str, dict[str, Any]] = {
            META_LEARNED: {"rounds": self.layouts * self.rounds, "meta": {"rounds": self.rounds, "step": self.step}},
            JOINTLY_TRAINED: {"rounds": self.layouts * (self.rounds - 1) + 1, "target_every": 30},
        }
        with TemporaryDirectory() as folder:
            files = {}
            if initialisation != RANDOM_INIT:
                trained = run_local(self.job(initialisation, seed, 0, layouts=self.layouts, **training[initialisation]))
                # `own` holds each agent's final weights by its number.
                for agent, weights in sorted(trained.own.items()):
                    file = f"{folder}/{agent}.safetensors"
                    files[f"start-{agent}"] = file
                    Path(file).write_bytes(trained.backend.encode(weights))
            job = partial(
                self.job, initialisation, seed, rounds=self.rounds, rated_episodes=self.episodes, starts=list(files)
            )
            runs = [
                run_local(job(LAYOUTS_PER_SEED // 2 + layout_index), backend=partial(torch_backend, weights=files))
                for layout_index in range(self.unseen)
            ]
        return [fmean(run.history[index].numbers["served"] for run in runs) for index in range(self.rounds)]


def run(settings: ExperimentSettings, study: InitialisationStudy | None = None) -> ExperimentOutcome:
    study = study or (InitialisationStudy(layouts=6, unseen=2, step=0.3) if settings.quick else InitialisationStudy())
    seeds = settings.seed_range(full=6, quick=1)
    updates = [index * study.updates for index in range(study.rounds)]
    curves = settings.run_per_seed(
        {
            initialisation: partial(study.served_fraction_curve, initialisation)
            for initialisation in (META_LEARNED, JOINTLY_TRAINED, RANDOM_INIT)
        },
        seeds,
    )
    means = {
        initialisation: [fmean(curve[1:]) for curve in seed_curves] for initialisation, seed_curves in curves.items()
    }
    mean_column = f"mean after {updates[1]} to {updates[-1]} updates"
    columns = {f"after {count} updates": _values_after_round(curves, index) for index, count in enumerate(updates)}
    columns[mean_column] = means
    lines = [
        PlotLine(
            initialisation,
            [(count, fmean(_values_after_round(curves, index)[initialisation])) for index, count in enumerate(updates)],
        )
        for initialisation in curves
    ]
    return ExperimentOutcome(
        rows=[
            mean_row(initialisation, column, values[initialisation], "served")
            for initialisation in curves
            for column, values in columns.items()
        ],
        tables=[_gains_table(columns)],
        plots=[Plot(name="served", title="Unseen layouts", x="updates", y="served fraction", lines=lines)],
        setting=asdict(study) | {"learning rates": LEARNING_RATES, "seeds": list(seeds)},
        findings=[
            verdict_above(
                f"the {META_LEARNED} start serves more than the {other} one, in the {mean_column}",
                means[META_LEARNED],
                means[other],
            )
            for other in (RANDOM_INIT, JOINTLY_TRAINED)
        ],
        assumptions=[
            "The paper uses MAML and a different environment. We use deep Q-learning with VDN and Reptile, a "
            "first-order method. So the paper's figure, up to 53.8 % faster convergence, is not comparable with ours.",
            f"Both trained starts have had {study.layouts * updates[-1]} updates on the same {study.layouts} layouts. "
            "The simply trained one moves to the next layout in each round, and keeps one replay buffer and one "
            "optimiser for all layouts.",
            (
                "Each seed has its own initial weights, layouts and episodes, which are the same for all starts; "
                "± is the standard deviation over seeds."
            ),
            "The learning rates, the period of the target network, the discount and Reptile's step size were chosen "
            "from a few values on the seeds 100 and 101, with a stand-alone training loop of the same algorithm.",
        ],
        simulated=[
            (
                "Training is real (torch, CPU), and runs the same protocol code as on real nodes, "
                "in one process without a network. The UAVs and the ground users are simulated."
            )
        ],
    )


def _values_after_round(curves: Curves, index: int) -> dict[str, list[float]]:
    return {initialisation: [curve[index] for curve in seed_curves] for initialisation, seed_curves in curves.items()}


def _gains_table(columns: Mapping[str, Mapping[str, Sequence[float]]]) -> ResultTable:
    pairs = ((META_LEARNED, RANDOM_INIT), (META_LEARNED, JOINTLY_TRAINED), (JOINTLY_TRAINED, RANDOM_INIT))
    rows = [
        [
            column,
            *(
                "{:+.3f} ({:+.3f} to {:+.3f})".format(*paired_difference(values[ours], values[other]))
                for ours, other in pairs
            ),
        ]
        for column, values in columns.items()
    ]
    return ResultTable(
        "Paired differences of the served fraction, with 95 % intervals",
        ("", *(" − ".join(pair) for pair in pairs)),
        rows,
    )
