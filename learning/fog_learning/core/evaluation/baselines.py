"""Measures trivial predictions on the same held-out examples as a model, so that a result can be shown beside them.

A partial result (see `evaluation_sums`) may hold these means over its examples:

- `baseline/class/K` is the share of the examples that have class K, which is the accuracy of always predicting it.
- `baseline/lag/N` is the squared error of a forecast that repeats the last N values. With N = 1 that is the last value.

They are optional. One that a partial result lacks is left out of the pool, where it would stand for other examples than
the model's metrics do. The error of the mean needs no entry, because it is the variance of the targets.

A round's record keeps the best baseline of each kind, as `baseline/METRIC/KIND/NUMBER`. NUMBER is the class or the lag.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from fog_common.runtime.machine import Metrics
from fog_learning.core.evaluation.class_counts import MAX_METRIC_VALUE, ClassTotals

BASELINE_PREFIX: Final = "baseline/"
CLASS_SHARE_PREFIX: Final = "baseline/class/"
LAG_ERROR_PREFIX: Final = "baseline/lag/"
COMMONEST_CLASS, MEAN, LAST_VALUE, LAST_SEASON = "commonest_class", "mean", "last_value", "last_season"
DAY_S: Final = 86_400.0
SEASONS_S: Final = {"an hour": 3600.0, "a day": DAY_S, "a week": 7 * DAY_S, "a year": 365.25 * DAY_S}
COMMON_SEASON_ROWS: Final = (4, 7, 12, 24, 48, 52, 60, 96, 144, 168, 288, 336, 672)
"""The rows in a year, a week, a day or an hour at the usual rates, for a series whose time step gives no season."""
_SEASON_TOLERANCE: Final = 0.02
"""Months differ in length, so twelve of the usual one miss a year by up to this fraction."""

_NUMBER_PATTERN: Final = "(0|[1-9][0-9]{0,8})"
_PARTIAL_PATTERN: Final = re.compile(f"{BASELINE_PREFIX}(class|lag)/{_NUMBER_PATTERN}")
_RECORDED_PATTERN: Final = re.compile(
    f"{BASELINE_PREFIX}(accuracy|macro_f1|rmse)/({COMMONEST_CLASS}|{MEAN}|{LAST_VALUE}|{LAST_SEASON})/{_NUMBER_PATTERN}"
)


class RecordedBaseline(NamedTuple):
    """One baseline in the record of a round."""

    metric: str
    kind: str
    number: int
    """The class that is always predicted, the number of values that are repeated, or 0 for the mean."""
    value: float

    def as_metrics(self) -> Metrics:
        return {f"{BASELINE_PREFIX}{self.metric}/{self.kind}/{self.number}": self.value}


def baselines_of(metrics: Metrics) -> Metrics:
    return {name: value for name, value in metrics.items() if name.startswith(BASELINE_PREFIX)}


def without_baselines(metrics: Metrics) -> Metrics:
    return {name: value for name, value in metrics.items() if not name.startswith(BASELINE_PREFIX)}


def calendar_seasons(period_s: float) -> dict[int, str]:
    """Return the name of each season by its number of rows, for rows that come every `period_s` seconds."""
    seasons = {}
    for name, season_s in SEASONS_S.items():
        rows = season_s / period_s if period_s > 0 else 0.0
        if math.isfinite(rows) and round(rows) > 1 and abs(round(rows) - rows) <= _SEASON_TOLERANCE * rows:
            seasons[round(rows)] = name
    return seasons


def forecast_lags(window_length: int, period_s: float) -> list[int]:
    """Return 1 for the last value, and the seasons that fit into a window. They do not depend on a node's values."""
    seasons = [rows for rows in calendar_seasons(period_s) if rows <= window_length]
    if not seasons:
        seasons = [rows for rows in (*COMMON_SEASON_ROWS, window_length) if rows <= window_length]
    return sorted({1, *seasons})


def valid_baselines(partial_result: Metrics) -> Metrics:
    """Return those baselines of another node's partial result that have a known name and a possible value."""
    return {
        name: value
        for name, value in baselines_of(partial_result).items()
        if _PARTIAL_PATTERN.fullmatch(name)
        and 0 <= value <= (1.0 if name.startswith(CLASS_SHARE_PREFIX) else MAX_METRIC_VALUE)
    }


def pool_baselines(partial_results: Sequence[Metrics], examples: Sequence[float]) -> Metrics:
    """Return the mean of each baseline that all of these partial results have. `examples` has the size of each."""
    baselines = [valid_baselines(partial_result) for partial_result in partial_results]
    shared_names = [name for name in baselines[0] if all(name in values for values in baselines)]
    return {
        name: math.fsum(count * values[name] for count, values in zip(examples, baselines, strict=True))
        / math.fsum(examples)
        for name in shared_names
    }


def _values_by_number(partial_result: Metrics, prefix: str) -> dict[int, float]:
    values = valid_baselines(partial_result)
    return dict(sorted((int(name.removeprefix(prefix)), values[name]) for name in values if name.startswith(prefix)))


def class_baseline(partial_result: Metrics) -> Metrics:
    """Return the accuracy of the commonest class for a round's record, or {} without the shares of the classes."""
    shares = _values_by_number(partial_result, CLASS_SHARE_PREFIX)
    if not shares:
        return {}
    commonest = max(shares, key=shares.__getitem__)
    return RecordedBaseline("accuracy", COMMONEST_CLASS, commonest, shares[commonest]).as_metrics()


def class_baseline_from_totals(totals: Mapping[int, ClassTotals], metric: str) -> Metrics:
    """Return the `accuracy` or the `macro_f1` of the commonest class for a round's record. A class must have labels."""
    labels = {number: class_total.labels for number, class_total in totals.items() if class_total.labels}
    commonest = max(labels, key=labels.__getitem__)
    examples = math.fsum(labels.values())
    always_commonest = ClassTotals(hits=labels[commonest], labels=labels[commonest], predictions=examples)
    value = labels[commonest] / examples if metric == "accuracy" else always_commonest.f1 / len(labels)
    return RecordedBaseline(metric, COMMONEST_CLASS, commonest, value).as_metrics()


def regression_baselines(partial_result: Metrics, mean_variance: float) -> Metrics:
    """Return the rmse of the mean, and for a forecast of the last value and the best season, for a round's record."""
    metrics = RecordedBaseline("rmse", MEAN, 0, math.sqrt(mean_variance)).as_metrics()
    errors = _values_by_number(partial_result, LAG_ERROR_PREFIX)
    if 1 in errors:
        metrics |= RecordedBaseline("rmse", LAST_VALUE, 1, math.sqrt(errors[1])).as_metrics()
    if seasons := [lag for lag in errors if lag > 1]:
        best = min(seasons, key=errors.__getitem__)
        metrics |= RecordedBaseline("rmse", LAST_SEASON, best, math.sqrt(errors[best])).as_metrics()
    return metrics


def recorded_baselines(metrics: Metrics) -> list[RecordedBaseline]:
    """Return the valid baselines in a round's record or a job's result."""
    return [
        RecordedBaseline(match[1], match[2], int(match[3]), value)
        for name, value in metrics.items()
        if (match := _RECORDED_PATTERN.fullmatch(name)) and 0 <= value <= MAX_METRIC_VALUE
    ]
