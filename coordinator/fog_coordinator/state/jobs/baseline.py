"""Compares a job's model with the trivial baselines that were measured beside it."""

from __future__ import annotations

from math import isclose, isfinite

from msgspec import UNSET, UnsetType

from fog_common.runtime.machine import Metrics
from fog_common.wire.api.baselines import Baseline, TrivialPrediction
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.text import printable
from fog_learning.core.evaluation.baselines import (
    COMMONEST_CLASS,
    LAST_VALUE,
    MEAN,
    RecordedBaseline,
    calendar_seasons,
    recorded_baselines,
)


def baseline_of(metrics: Metrics, inputs: Inputs | None) -> Baseline | UnsetType:
    """Return the comparison in a round's record or a job's result, or UNSET if it has no baseline."""
    recorded = [baseline for baseline in recorded_baselines(metrics) if baseline.metric in metrics]
    if not recorded or not isfinite(metrics[recorded[0].metric]):
        return UNSET
    metric = recorded[0].metric
    sign = -1 if metric == "rmse" else 1
    ranked = sorted(
        (baseline for baseline in recorded if baseline.metric == metric), key=lambda baseline: -sign * baseline.value
    )
    model_value, best_value = metrics[metric], ranked[0].value
    # A model that predicts just what the baseline does may differ from it by rounding.
    is_tie = isclose(model_value, best_value, rel_tol=1e-9)
    return Baseline(
        metric=metric,
        model_value=model_value,
        predictions=tuple(
            TrivialPrediction(kind=baseline.kind, title=_title(baseline, inputs), value=baseline.value)
            for baseline in ranked
        ),
        beaten=sign * model_value > sign * best_value and not is_tie,
    )


def _title(baseline: RecordedBaseline, inputs: Inputs | None) -> str:
    if baseline.kind == COMMONEST_CLASS:
        names = dict(enumerate(inputs.classes if inputs is not None else ()))
        return f"the commonest class ({printable(names.get(baseline.number, str(baseline.number)), 24)})"
    if baseline.kind == MEAN:
        return "the mean"
    if baseline.kind == LAST_VALUE:
        return "the last value"
    period_s = inputs.windows.period if inputs is not None and inputs.windows else 0.0
    if season := calendar_seasons(period_s).get(baseline.number):
        return f"the values {season} ({baseline.number} rows) earlier"
    return f"the values {baseline.number} rows earlier"
