"""Reproduces Table II of network-aware learning (Tu et al. 2020): accuracy beside centralised and federated learning.

The three compared methods, called arms, differ in their plans. Federated learning uses the paper's setting "A", in
which nothing moves. Network-aware learning uses "B", the cheapest plan for known costs.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

import numpy as np
from msgspec.structs import replace

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, mean_row, verdict_accuracy_above
from fog_lab.papers.network_aware.fleet import OffloadingFleet
from fog_lab.papers.network_aware.learning import PlannedTraining
from fog_lab.papers.network_aware.runs import new_outcome
from fog_learning.protocols.offload.movement.problem import MovementPlan, MovementProblem, build_plan
from fog_sim.runs.progress import report_progress

PAPER: Final = {
    "MLP": {"centralised": 0.9258, "federated": 0.9033, "network-aware": 0.9034},
    "CNN": {"centralised": 0.9839, "federated": 0.9681, "network-aware": 0.9649},
}
PASSES = 5
QUICK_PASSES = 2


def run(
    settings: ExperimentSettings,
    fleet: OffloadingFleet = OffloadingFleet(),
    models: Sequence[str] = (),
    passes: int = 0,
) -> ExperimentOutcome:
    seeds = settings.seed_range(full=5, quick=1)
    passes = passes or (QUICK_PASSES if settings.quick else PASSES)
    models = models or (("MLP",) if settings.quick else tuple(PAPER))
    outcome = new_outcome(fleet, settings, seeds)
    outcome.assumptions += [
        (
            "In centralised learning, one node processes all points (training examples). In federated learning, "
            "no points move, and the models are averaged after each interval, as in the paper."
        ),
        (
            "The paper trains centralised and federated learning until they converge. Here all three methods see the "
            f"same points, and are tested after 1 pass and after {passes}. "
            "The paper's figures stand beside the results of the last pass."
        ),
    ]
    for model in models:
        curves_by_arm = settings.run_per_seed(
            {arm: partial(_accuracy_by_pass, fleet, model, arm, passes=passes) for arm in PAPER[model]}, seeds, model
        )
        for pass_index in sorted({0, passes - 1}):
            accuracies = {arm: [curve[pass_index] for curve in curves] for arm, curves in curves_by_arm.items()}
            passes_label = f"{pass_index + 1} pass{'es' if pass_index else ''}"
            for arm, values in accuracies.items():
                paper = PAPER[model][arm] if pass_index == passes - 1 else None
                outcome.rows.append(mean_row(model, f"{arm}, {passes_label}", values, "accuracy", paper))
            outcome.findings += [
                verdict_accuracy_above(
                    f"{model}, {passes_label}: network-aware is at most 1 point below federated",
                    accuracies["network-aware"],
                    accuracies["federated"],
                    -1.0,  # the margin, in percentage points
                ),
                verdict_accuracy_above(
                    f"{model}, {passes_label}: centralised is the best",
                    accuracies["centralised"],
                    accuracies["network-aware"],
                ),
            ]
    return outcome


def _accuracy_by_pass(fleet: OffloadingFleet, model: str, arm: str, seed: int, passes: int) -> list[float]:
    """Return the test accuracy after each pass, in which training goes once through all intervals of the plan."""
    problem, plan = fleet.make_plan("B" if arm == "network-aware" else "A", seed)
    if arm == "centralised":
        plan = centralised_plan(problem)
    # `period` is the number of intervals between two aggregations.
    training = PlannedTraining(replace(fleet, period=1) if arm == "federated" else fleet, model, seed, problem, plan)
    accuracies = []
    for _ in range(passes):
        training.run()
        accuracies.append(training.accuracy())
        report_progress(len(accuracies) / passes)
    return accuracies


def centralised_plan(problem: MovementProblem) -> MovementPlan:
    """Return the plan in which node 0 processes all points."""
    # The array is indexed by [interval, link]. Each link into node 0 carries all points that arrive at its sender.
    offloaded = np.where(problem.receivers == 0, problem.arrivals[:, problem.senders], 0)
    return build_plan(problem, offloaded, np.zeros_like(problem.arrivals))
