"""Finds a job's primary metrics, by which it is judged, and their latest and best values, for the coordinator's API.

The job file and its method (the algorithm, such as FedAvg) name them, and the API calls them the `headline`. A round's
record holds its metrics in `numbers`, and a metric's `most` is its largest possible value.
"""

from __future__ import annotations

from collections.abc import Collection
from math import isfinite, nan
from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import MetricInfo
from fog_coordinator.api.secure_aggregation import METRIC_RULE
from fog_coordinator.state.api_views import view_of
from fog_coordinator.state.jobs.history import RoundHistory
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_learning.core.evaluation.class_counts import TRAIN_PREFIX
from fog_learning.core.method import PrimaryMetric

LOOK_BACK_ROUNDS: Final = 100
"""The number of recent rounds that are searched for a metric's last value."""


def primary_metrics_of(entry: JobEntry) -> tuple[PrimaryMetric, ...]:
    """Return the job's primary metrics, the most important first.

    There are none for an ended job whose file this version cannot read. A Learner need not return a metric that its job
    does not name, so such a metric is included only once a round has it. If that leaves none, the method's last metric
    is returned.
    """
    try:
        file = entry.file
        method_metrics = entry.method.headline_of(file)
    except ConfigError:
        return ()
    if file.learner is UNSET:
        return method_metrics
    named_count = len(file.learner.metrics)
    named_metrics = method_metrics[:named_count]
    reported_metrics = [metric for metric in method_metrics[named_count:] if metric.name in entry.history.metric_names]
    return (*named_metrics, *reported_metrics) or method_metrics[-1:]


def missing_metric_problems(entry: JobEntry) -> list[str]:
    """Return a warning for each metric that the job names and that a round should have by now, but none has."""
    if not primary_metrics_of(entry) or (learner := entry.file.learner) is UNSET:
        return []
    lines = []
    first_evaluated_round = min(entry.file.evaluation.every, entry.job.rounds)
    for (name, metric), primary_metric in zip(
        learner.resolved_metrics.items(), primary_metrics_of(entry), strict=False
    ):
        is_training_metric = name.startswith(TRAIN_PREFIX)
        # Every round has training metrics. The others are due after the first evaluation, and at the latest when the
        # last round has closed.
        due_after_round = 0 if is_training_metric else min(first_evaluated_round, entry.job.rounds - 1)
        if primary_metric.name not in entry.history.metric_names and entry.history.newest_round > due_after_round:
            if metric.formula:
                reason = "its formula divides by zero, or reads a name that no node returns"
            else:
                reason = "no node has returned it"
            if entry.file.privacy.secure:  # secure aggregation hides a metric that too few nodes contribute to
                reason += f", or too few have ({METRIC_RULE})"
            lines.append(
                f"learner.metrics: {name} has no value in any round: {reason}; "
                f"check the Learner's {'train' if is_training_metric else 'evaluate'}"
            )
    return lines


def primary_metric_infos(entry: JobEntry) -> tuple[MetricInfo, ...]:
    """Return the primary metrics in the form that the API sends."""
    return tuple(view_of(metric, MetricInfo) for metric in primary_metrics_of(entry))


def last_metric_value(history: RoundHistory, name: str) -> float | None:
    """Return the metric's last value, or None if the last LOOK_BACK_ROUNDS rounds have none."""
    for round_number in range(history.newest_round, max(-1, history.newest_round - LOOK_BACK_ROUNDS), -1):
        if (value := history.metrics_of(round_number).get(name)) is not None:
            return value
    return None


def best_round(entry: JobEntry, candidate_rounds: Collection[int] | None) -> int | None:
    """Return the earliest round with the best value of the first primary metric, or None if it was never measured.

    Only `candidate_rounds` are considered, or all rounds if that is None.
    """
    if not (primary_metrics := primary_metrics_of(entry)):
        return None
    values = {
        record.round: value
        for record in entry.history.records
        if (candidate_rounds is None or record.round in candidate_rounds)
        and isfinite(value := record.numbers.get(primary_metrics[0].name, nan))
    }
    best_of = max if primary_metrics[0].better == "more" else min
    return best_of(values, key=values.__getitem__, default=None)
