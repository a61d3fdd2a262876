"""Filters and averages training metrics on their way from the trainers to a round's record.

These are `loss` and any metrics named `train_NAME`. A Learner may add the latter, and may leave out the loss.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final

from fog_common.runtime.machine import Command, Metrics, ReportMetric
from fog_learning.core.evaluation.class_counts import MAX_METRICS_PER_RESULT
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range, weighted_mean

LOSS: Final = "loss"
_TRAIN_METRIC_NAME: Final = re.compile(r"train_[A-Za-z0-9_]{0,40}")


def train_metrics(values: Metrics) -> Metrics:
    """Return the `train_NAME` metrics of one local training, without invalid names and out-of-range values.

    At most MAX_METRICS_PER_RESULT are kept.
    """
    valid = [
        (name, value)
        for name, value in values.items()
        if _TRAIN_METRIC_NAME.fullmatch(name) and is_number_in_range(value)
    ]
    return dict(valid[:MAX_METRICS_PER_RESULT])


def mean_metrics(updates: Iterable[tuple[int, Metrics]]) -> Metrics:
    """Return the mean of `loss` and of each `train_NAME`, weighted by examples, over the updates that have it.

    Each update is given as (examples, metrics). If they have more than MAX_METRICS_PER_RESULT names between them, the
    most commonly reported ones are kept.
    """
    reports = [(n, values.get(LOSS), train_metrics(values)) for n, values in updates if n > 0]
    report_counts = Counter(name for _, _, metrics in reports for name in metrics)
    names = sorted(report_counts, key=lambda name: (-report_counts[name], name))[:MAX_METRICS_PER_RESULT]
    losses = [(n, loss) for n, loss, _ in reports if is_number_in_range(loss)]
    means = {name: weighted_mean((n, metrics.get(name)) for n, _, metrics in reports) for name in sorted(names)}
    return {LOSS: weighted_mean(losses), **means} if losses else means


def report_loss(metrics: Metrics) -> list[Command]:
    """Return the command that sets the loss in the node's telemetry, if there is one. Other metrics have no gauge."""
    return [ReportMetric(LOSS, metrics[LOSS])] if LOSS in metrics else []
