"""Compares federated multi-task learning (FMTL) with three baselines on the UCI human activity recognition (HAR) data.

The method, MOCHA (Smith et al. 2017), fits one linear model for each of the 30 persons, and learns a matrix Ω of how
their models relate. The baselines are one global model, purely local models, and local models that are regularised
towards their mean. An example is a window of sensor readings, and a split says which period of each person's windows is
the test set.
"""

from __future__ import annotations

from functools import partial
from math import sqrt
from statistics import fmean
from typing import Final

import numpy as np

from fog_common.wire.api.slots import PairMatrixInfo
from fog_common.wire.control.pair_matrix import unpack_pair_matrix
from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, HeatMap, TableRow, format_verdict
from fog_lab.papers.personalised.fmtl_runs import GLOBAL, LOCAL, MEAN_REGULARISED, MOCHA, HarRun
from fog_lab.papers.personalised.har import FEATURES_NOTE, TimeSplit, har_file
from fog_learning.core.arrays import Array
from fog_learning.core.registry import METHODS

QUARTERS: Final = {
    "last quarter": TimeSplit(0.25),
    "third quarter": TimeSplit(0.25, offset_share=0.25),
    "second quarter": TimeSplit(0.25, from_start=True, offset_share=0.25),
    "first quarter": TimeSplit(0.25, from_start=True),
}
SPLITS: Final = {
    **QUARTERS,
    "second half": TimeSplit(0.5),
    "last quarter, 10 windows": TimeSplit(0.25, max_train_windows=10),
}
CROSS_VALIDATED: Final = "each quarter in turn"
"""The name of the mean over the four QUARTERS."""
JUDGED_SPLITS: Final = (*QUARTERS, CROSS_VALIDATED)
"""The splits in which MOCHA must beat the global model. They train on three quarters of the windows."""
PENALTY_WEIGHTS: Final = {
    GLOBAL: (0.03, 0.3, 3.0),
    LOCAL: (0.003, 0.03, 0.3),
    MEAN_REGULARISED: (0.1, 1.0, 10.0),
    MOCHA: (0.003, 0.03, 0.3),
}
"""The candidates for the strength of each model's regularisation."""
PROTOTYPE_ERRORS: Final = {GLOBAL: 3.1, LOCAL: 1.7, MEAN_REGULARISED: 2.0, MOCHA: 0.7}
"""The error percentages of an earlier prototype, which the report quotes for comparison."""


def run(settings: ExperimentSettings) -> ExperimentOutcome:
    seeds = settings.seed_range(full=2, quick=1)
    rounds = 20 if settings.quick else 100
    file = har_file(settings.env)
    runs = {
        split_name: HarRun(file, SPLITS[split_name], rounds)
        for split_name in (JUDGED_SPLITS[:1] if settings.quick else SPLITS)
    }
    if settings.quick:
        penalty_weights = {
            (split_name, model): PENALTY_WEIGHTS[model][1] for split_name in runs for model in PENALTY_WEIGHTS
        }
    else:
        penalty_weights = _tune_penalty_weights(settings, runs)
    cases = {
        # False selects the test set instead of the validation set.
        (split_name, model, seed): partial(runs[split_name].fit_and_evaluate, model, penalty_weight, False, seed)
        for (split_name, model), penalty_weight in penalty_weights.items()
        for seed in (seeds if model == MOCHA else seeds[:1])
    }
    results = settings.run_all(cases, "test")
    outcome = ExperimentOutcome(
        setting={
            "rounds": rounds,
            "steps a round": 16,
            "batch": 32,
            "rounds between updates of Ω": 10,
            "seeds": list(seeds),
        },
        assumptions=[
            FEATURES_NOTE,
            "The windows of each person and activity are ordered by time, and a split is named after the part of them "
            "that is the test set. One window between two parts is dropped. "
            "In the split with 10 windows, only the first 10 of each activity are used for training.",
            "Each model's penalty weight is the best of three candidates on a validation set. "
            "That set adjoins the test part on its longer side, and has one sixth of the windows there. "
            "A quick run uses the middle candidate.",
            "The rows named 'each quarter in turn' use each person's mean error over those four splits.",
            (
                "Errors are means over the persons, ± their standard error. "
                "MOCHA draws random batches, so its errors are also averaged over seeds."
            ),
        ],
        simulated=[
            (
                "MOCHA runs its real protocol and training code over a simulated network. "
                "The baselines are fitted by L-BFGS, and so is MOCHA's model during validation."
            )
        ],
    )
    errors: dict[str, dict[str, Array]] = {split_name: {} for split_name in runs}
    """For each split and model, the error percentages with shape (seeds, persons)."""
    for split_name, model in penalty_weights:
        errors[split_name][model] = np.array(
            [each.errors for case, each in results.items() if case[:2] == (split_name, model)]
        )
    if not settings.quick:
        errors = {
            CROSS_VALIDATED: {
                model: np.mean([errors[split_name][model] for split_name in QUARTERS], axis=0)
                for model in PENALTY_WEIGHTS
            },
            **errors,
        }
    error_reduction_rows = []
    for split_name, split_errors in errors.items():
        outcome.rows += [
            _row(split_name, model, penalty_weights.get((split_name, model)), split_errors[model])
            for model in PENALTY_WEIGHTS
        ]
        error_reduction = {
            model: split_errors[model].mean(0) - split_errors[MOCHA].mean(0)
            for model in (GLOBAL, LOCAL, MEAN_REGULARISED)
        }
        error_reduction_rows.append(
            [
                split_name,
                *("{:+.2f} ± {:.2f}".format(*_mean_and_standard_error(each)) for each in error_reduction.values()),
            ]
        )
        outcome.findings.append(_verdict(split_name, error_reduction[GLOBAL]))
    outcome.add_table(
        "Points of error that MOCHA saves, ± paired standard error",
        ("test part", GLOBAL, LOCAL, MEAN_REGULARISED),
        error_reduction_rows,
    )
    # A result's `pairs` is Ω, with one value for each pair of persons. A method's `pairs` is the title of its plot.
    omega = unpack_pair_matrix(results[JUDGED_SPLITS[0], MOCHA, seeds[0]].pairs)
    persons = tuple(f"person {index + 1}" for index in range(len(omega)))
    outcome.plots.append(
        HeatMap("omega", PairMatrixInfo(title=METHODS["fmtl"].pairs, round=rounds, nodes=persons, values=omega))
    )
    return outcome


def _tune_penalty_weights(settings: ExperimentSettings, runs: dict[str, HarRun]) -> dict[tuple[str, str], float]:
    """Return, for each (split, model), the penalty weight with the lowest validation error."""
    cases = {
        # True selects the validation set instead of the test set.
        (name, model, weight): partial(runs[name].fit_and_evaluate, model, weight, True)
        for name in runs
        for model in PENALTY_WEIGHTS
        for weight in PENALTY_WEIGHTS[model]
    }
    validation_results = settings.run_all(cases, "validation")

    def best_weight(name: str, model: str) -> float:
        _, weight = min(
            (fmean(validation_results[name, model, candidate].errors), candidate)
            for candidate in PENALTY_WEIGHTS[model]
        )
        return weight

    return {(name, model): best_weight(name, model) for name in runs for model in PENALTY_WEIGHTS}


def _row(name: str, model: str, weight: float | None, errors: Array) -> TableRow:
    """Return the row of one split and model. `errors` has shape (seeds, persons)."""
    mean, standard_error = _mean_and_standard_error(errors.mean(0))
    seed_means = errors.mean(1)
    is_cross_validated = name == CROSS_VALIDATED
    notes = [f"prototype {PROTOTYPE_ERRORS[model]}" if is_cross_validated else f"weight {weight:g}"]
    if len(seed_means) > 1:
        notes.append(f"seeds {seed_means.min():.2f} to {seed_means.max():.2f}")
    return TableRow(name, model, mean, "% error", std=standard_error, note=", ".join(notes))


def _verdict(name: str, error_reduction: Array) -> str:
    """Judge MOCHA by `error_reduction`, which is each person's error with the global model minus that with MOCHA."""
    mean, standard_error = _mean_and_standard_error(error_reduction)
    evidence = (
        f"{mean:+.2f} ± {standard_error:.2f} points; better for {(error_reduction > 1e-9).sum()} persons, "
        f"worse for {(error_reduction < -1e-9).sum()}, by up to {-error_reduction.min():.1f}"
    )
    if name not in JUDGED_SPLITS:
        return f"{name}, for information only: MOCHA against the global model {evidence}"
    return format_verdict(
        f"{name}: MOCHA is better than the global model by 2 paired standard errors",
        mean > 2 * standard_error,
        evidence,
    )


def _mean_and_standard_error(values: Array) -> tuple[float, float]:
    return float(values.mean()), float(values.std(ddof=1)) / sqrt(len(values))
