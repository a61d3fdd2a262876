"""The runs behind Figs. 5 and 6 and Table I of the flexible parallel learning (FPL) paper.

Experiments that are run together share these runs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from statistics import fmean
from typing import Final

from msgspec import Struct

from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, PlotLine
from fog_lab.papers.fpl.costs import TrainingCost, simulate_training_cost
from fog_lab.papers.fpl.learning import ARMS, PROX_MU, FiveSourceSetup, LearningCurve, train_with_early_stopping

FULL_SETUP: Final = FiveSourceSetup()
QUICK_SETUP: Final = FiveSourceSetup(examples=1280, test_examples=1200)
JOINT_ARMS: Final = ("FPL J→F2", "FPL J→F1")
"""The variants of FPL, in which a junction layer J merges the sources' features before fully connected layer F2 or F1."""
AVERAGED_ARMS: Final = tuple(arm for arm in ARMS if arm.startswith("gFL"))
"""The variants of gFL, the paper's federated learning: each source has a model, and some layers are averaged."""


class FiveSourceRuns(Struct, frozen=True):
    """The learning curves from which the reports are built."""

    setup: FiveSourceSetup
    seeds: tuple[int, ...]
    curves: dict[str, list[LearningCurve]]
    """One curve per seed for each arm (compared method)."""

    def values_by_seed(self, arm: str, metric_of: Callable[[LearningCurve], float]) -> list[float]:
        return [metric_of(curve) for curve in self.curves[arm]]


def train_all_arms(settings: ExperimentSettings, setup: FiveSourceSetup | None = None) -> FiveSourceRuns:
    """Train every method once per seed."""
    setup = setup or (QUICK_SETUP if settings.quick else FULL_SETUP)
    seeds = tuple(settings.seed_range(full=10, quick=1))
    return FiveSourceRuns(
        setup,
        seeds,
        settings.run_per_seed({arm: partial(train_with_early_stopping, setup, arm) for arm in ARMS}, seeds, "training"),
    )


def simulate_costs(
    settings: ExperimentSettings, results: FiveSourceRuns, arms: Iterable[str]
) -> dict[str, list[TrainingCost]]:
    """Return the simulated time, bytes and energy of these methods, once per seed."""
    return settings.run_per_seed(
        {arm: partial(simulate_training_cost, results.setup, arm) for arm in arms}, results.seeds, "network"
    )


def new_outcome(results: FiveSourceRuns) -> ExperimentOutcome:
    """Return an outcome with the setting and assumptions that these reports share."""
    setup = results.setup
    return ExperimentOutcome(
        setting={
            "data": setup.data,
            "training examples": setup.examples,
            "sources": "blurred, erased, mirrored, upside-down, cropped",
            "model": f"leaf_cnn, channels {setup.channels[0]} and {setup.channels[1]}, hidden {setup.hidden}",
            "batch": setup.batch,
            "optimiser": f"Adam {setup.lr:g}",
            "seeds": list(results.seeds),
        },
        assumptions=[
            (
                "All methods see the same examples, each source all of them in its own view. "
                "An epoch is one pass of each source over them."
            ),
            f"Training stops once {setup.patience} epochs in a row have not lowered the validation loss, "
            f"at the latest after {setup.epochs}. All figures are those of the epoch with the lowest one. "
            "The validation set is the test part, for all methods alike.",
            "In gFL, each source trains its own model with FedProx "
            f"(mu = {PROX_MU:g}). After each epoch, the layers in the method's name are averaged and Adam is reset. "
            "Transfer images is centralised training of one model, in which a step takes a batch from each source. "
            "Both make one prediction per source, so their validation loss is the mean of the five.",
        ],
        simulated=[
            "Training is real: the jobs' tensor computations run one after another in one process. "
            "Distributed over nodes, they give the same model (see `fogctl docs fpl`).",
        ],
    )


def loss_lines(results: FiveSourceRuns) -> list[PlotLine]:
    """Return each method's mean validation loss (from a curve's `ratings`), for the epochs that all seeds reached."""
    lines = []
    for arm, curves in results.curves.items():
        losses_by_epoch = zip(*([evaluation.loss for evaluation in curve.ratings] for curve in curves), strict=False)
        lines.append(
            PlotLine(arm, [(float(epoch), fmean(seed_losses)) for epoch, seed_losses in enumerate(losses_by_epoch, 1)])
        )
    return lines
