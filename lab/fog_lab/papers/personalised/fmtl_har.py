"""One linear model for each of the 30 persons of UCI HAR: MOCHA beside one global model, local models, and a pull to their mean."""

from __future__ import annotations

from functools import partial
from math import sqrt
from statistics import fmean
from typing import Final

import numpy as np

from fog_common.wire.api.slots import PairsShown
from fog_common.wire.control.pair_matrix import pair_matrix
from fog_lab.papers.base import ExperimentSettings, HeatMap, Outcome, ResultTable, TableRow, held
from fog_lab.papers.personalised.fmtl_runs import GLOBAL, LOCAL, MOCHA, PULLED, HarRun
from fog_lab.papers.personalised.har import RECIPE, TimeSplit, har_file
from fog_learning.core.arrays import Array
from fog_learning.core.registry import METHODS

QUARTERS: Final = {
    "last quarter": TimeSplit(0.25),
    "third quarter": TimeSplit(0.25, beyond=0.25),
    "second quarter": TimeSplit(0.25, first=True, beyond=0.25),
    "first quarter": TimeSplit(0.25, first=True),
}
SPLITS: Final = {**QUARTERS, "second half": TimeSplit(0.5), "last quarter, 10 windows": TimeSplit(0.25, few=10)}
IN_TURN: Final = "each quarter in turn"
BARRED: Final = (*QUARTERS, IN_TURN)
"""These train on three quarters, as the prototype did; MOCHA must beat the global model in them."""
WEIGHTS: Final = {GLOBAL: (0.03, 0.3, 3.0), LOCAL: (0.003, 0.03, 0.3), PULLED: (0.1, 1.0, 10.0), MOCHA: (0.003, 0.03, 0.3)}
PROTOTYPE: Final = {GLOBAL: 3.1, LOCAL: 1.7, PULLED: 2.0, MOCHA: 0.7}


def run(settings: ExperimentSettings) -> Outcome:
    seeds, rounds, file = settings.repeat(full=2, quick=1), 20 if settings.quick else 100, har_file(settings.env)
    runs = {name: HarRun(file, SPLITS[name], rounds) for name in (BARRED[:1] if settings.quick else SPLITS)}
    weights = {(name, model): WEIGHTS[model][1] for name in runs for model in WEIGHTS} if settings.quick else _validated(settings, runs)
    cases = {
        (name, model, seed): partial(runs[name].play, model, weight, False, seed)
        for (name, model), weight in weights.items()
        for seed in (seeds if model == MOCHA else seeds[:1])
    }
    results = settings.gather(cases, "test")
    outcome = Outcome(
        setting={"rounds": rounds, "steps a round": 16, "batch": 32, "rounds between updates of Ω": 10, "seeds": list(seeds)},
        assumptions=[
            RECIPE,
            "A split is named by its test part, which is cut from the windows of each person and activity in the order of time; one window between "
            "two parts is dropped. 10 windows: only the first 10 of each activity train.",
            "Each model's weight is the best of three on a validation slice: the nearest sixth of the windows on the longer side of the test part. "
            "Quick: the middle one.",
            "Each quarter in turn: each person's mean over the four splits.",
            "Errors are means over persons, ± the standard error over persons; MOCHA's are means over the seeds of its batches.",
        ],
        simulated=[
            "MOCHA runs the real state machines and ops on modelled links. The other models, and all for the validation, are found by L-BFGS."
        ],
    )
    errors: dict[str, dict[str, Array]] = {name: {} for name in runs}
    """split -> model -> (seeds, persons)."""
    for name, model in weights:
        errors[name][model] = np.array([each.errors for case, each in results.items() if case[:2] == (name, model)])
    if not settings.quick:
        errors = {IN_TURN: {model: np.mean([errors[name][model] for name in QUARTERS], axis=0) for model in WEIGHTS}, **errors}
    gains = []
    for name, own in errors.items():
        outcome.rows += [_row(name, model, weights.get((name, model)), own[model]) for model in WEIGHTS]
        saved = {model: own[model].mean(0) - own[MOCHA].mean(0) for model in (GLOBAL, LOCAL, PULLED)}
        gains.append([name, *("{:+.2f} ± {:.2f}".format(*_mean_error(each)) for each in saved.values())])
        outcome.findings.append(_verdict(name, saved[GLOBAL]))
    outcome.tables.append(ResultTable("Points of error that MOCHA saves, ± paired standard error", ("test part", GLOBAL, LOCAL, PULLED), gains))
    values = pair_matrix(results[BARRED[0], MOCHA, seeds[0]].pairs)
    persons = tuple(f"person {slot + 1}" for slot in range(len(values)))
    outcome.plots.append(HeatMap("omega", PairsShown(title=METHODS["fmtl"].pairs, round=rounds, nodes=persons, values=values)))
    return outcome


def _validated(settings: ExperimentSettings, runs: dict[str, HarRun]) -> dict[tuple[str, str], float]:
    """(split, model) -> the weight with the least error on the validation slice."""
    cases = {(name, model, weight): partial(runs[name].play, model, weight, True) for name in runs for model in WEIGHTS for weight in WEIGHTS[model]}
    tried = settings.gather(cases, "validation")
    return {(name, model): min((fmean(tried[name, model, each].errors), each) for each in WEIGHTS[model])[1] for name in runs for model in WEIGHTS}


def _row(name: str, model: str, weight: float | None, errors: Array) -> TableRow:
    """errors: (seeds, persons)."""
    (mean, error), means, pooled = _mean_error(errors.mean(0)), errors.mean(1), name == IN_TURN
    notes = [f"prototype {PROTOTYPE[model]}" if pooled else f"weight {weight:g}"]
    notes += [f"seeds {means.min():.2f} to {means.max():.2f}"] if len(means) > 1 else []
    return TableRow(row=name, column=model, paper=None, ours=mean, std=error, unit="% error", note=", ".join(notes))


def _verdict(name: str, saved: Array) -> str:
    """saved: each person's error with the global model less that with MOCHA."""
    mean, error = _mean_error(saved)
    how = (
        f"{mean:+.2f} ± {error:.2f} points; better for {(saved > 1e-9).sum()} persons, worse for {(saved < -1e-9).sum()}, by up to {-saved.min():.1f}"
    )
    if name not in BARRED:
        return f"{name}, for information only: MOCHA against the global model {how}"
    return held(f"{name}: MOCHA is better than the global model by 2 paired standard errors", mean > 2 * error, how)


def _mean_error(values: Array) -> tuple[float, float]:
    return float(values.mean()), float(values.std(ddof=1)) / sqrt(len(values))
