"""Network-aware learning, Table II: accuracy beside centralised and federated learning."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

import numpy as np
from msgspec.structs import replace

from fog_lab.papers.base import ExperimentSettings, Outcome, mean_row, points_above
from fog_lab.papers.network_aware.fleet import MovingFleet
from fog_lab.papers.network_aware.learning import PlannedTraining
from fog_lab.papers.network_aware.runs import opened
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem, plan_of
from fog_sim.runs.progress import advance

PAPER: Final = {
    "MLP": {"centralised": 0.9258, "federated": 0.9033, "network-aware": 0.9034},
    "CNN": {"centralised": 0.9839, "federated": 0.9681, "network-aware": 0.9649},
}
PASSES, QUICK_PASSES = 5, 2


def run(settings: ExperimentSettings, fleet: MovingFleet | None = None, models: Sequence[str] = (), passes: int = 0) -> Outcome:
    """fleet, models, passes: for tests."""
    fleet, seeds = fleet or MovingFleet(), settings.repeat(full=5, quick=1)
    passes = passes or (QUICK_PASSES if settings.quick else PASSES)
    models = models or (("MLP",) if settings.quick else tuple(PAPER))
    outcome = opened(fleet, settings, seeds)
    outcome.assumptions += [
        "Centralised: one node processes all points. Federated: nothing moves, and the models are averaged after each interval, as in the paper.",
        f"The paper trains these two until they converge. Here all three see the same points, once and {passes} times; the paper's figures stand beside the latter.",
    ]
    for model in models:
        found = settings.by_seed({arm: partial(_curve, fleet, model, arm, passes=passes) for arm in PAPER[model]}, seeds, model)
        for at in sorted({0, passes - 1}):
            rated = {arm: [curve[at] for curve in curves] for arm, curves in found.items()}
            when = f"{at + 1} pass{'es' if at else ''}"
            for arm, values in rated.items():
                paper = PAPER[model][arm] if at == passes - 1 else None
                outcome.rows.append(mean_row(model, f"{arm}, {when}", values, "accuracy", paper))
            outcome.findings += [
                points_above(f"{model}, {when}: network-aware is at most 1 point below federated", rated["network-aware"], rated["federated"], -1.0),
                points_above(f"{model}, {when}: centralised is the best", rated["centralised"], rated["network-aware"]),
            ]
    return outcome


def _curve(fleet: MovingFleet, model: str, arm: str, seed: int, passes: int) -> list[float]:
    """Accuracy after each pass."""
    problem, plan = fleet.planned("B" if arm == "network-aware" else "A", seed)
    if arm == "centralised":
        plan = gathered(problem)
    training = PlannedTraining(replace(fleet, period=1) if arm == "federated" else fleet, model, seed, problem, plan)
    ratings = []
    for _ in range(passes):
        training.run()
        ratings.append(training.accuracy())
        advance(len(ratings) / passes)
    return ratings


def gathered(problem: MovementProblem) -> MovementPlan:
    """Node 0 processes all points."""
    moved = np.where(problem.receivers == 0, problem.arrivals[:, problem.senders], 0)
    return plan_of(problem, moved, np.zeros_like(problem.arrivals))
