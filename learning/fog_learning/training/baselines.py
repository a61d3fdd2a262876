"""Measures the trivial baselines of `core.evaluation.baselines` on a node's held-out rows. Needs no torch."""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_common.runtime.machine import Metrics
from fog_common.wire.data.inputs import MAX_COUNTED_CLASSES, Inputs
from fog_common.wire.types import MAX_ITEMS
from fog_learning.core.arrays import Array
from fog_learning.core.evaluation.baselines import CLASS_SHARE_PREFIX, LAG_ERROR_PREFIX, forecast_lags
from fog_learning.data.box_targets import count_by_class
from fog_learning.data.lazy import LazyRows
from fog_learning.job.sections import JobFile

_BATCH_VALUES: Final = 1 << 18
"""The number of values that are read at a time."""
_OTHER_VALUES: Final = 40
"""Room in a message for the loss, the baselines and the other values that travel with those of each target."""


def class_shares(job: JobFile, labels: Array, class_count: int) -> Metrics:
    """Return the share of each class among at least one label, as entries of a partial result."""
    counts = count_by_class(labels, class_count)
    shares = counts / counts.sum()
    if class_count <= MAX_COUNTED_CLASSES:
        return {f"{CLASS_SHARE_PREFIX}{number}": float(shares[number]) for number in range(class_count)}
    # Secure aggregation does not mask names, so they must not depend on the labels.
    if job.privacy.secure and job.evaluation.where == "federated":
        return {}
    # This is pooled only if all nodes name the same class, which is then the commonest of all.
    return {f"{CLASS_SHARE_PREFIX}{shares.argmax()}": float(shares.max())}


def forecast_errors(job: JobFile, inputs: Inputs | None, windows: Array | LazyRows, targets: Array) -> Metrics:
    """Return the squared errors of repeating the last value and each season, or {} if the job is no forecast.

    `inputs` are those on which the nodes have agreed. `windows` and `targets` are unscaled, and have at least one row.
    """
    if inputs is None or not inputs.windows or not inputs.windows.forecast or job.data.views:
        return {}
    length, horizon, label = inputs.windows.length, inputs.windows.forecast, inputs.windows.label
    if label not in inputs.features or windows.shape[1:] != (len(inputs.features), length):
        return {}
    # Each target takes three values, and the model's metrics must still fit into a message.
    is_sent = job.evaluation.where == "federated" or job.evaluation.by != "root"
    if is_sent and 3 * horizon + _OTHER_VALUES > MAX_ITEMS:
        return {}
    channel = inputs.features.index(label)
    sums = dict.fromkeys(forecast_lags(length, inputs.windows.period), 0.0)
    batch_rows = max(1, _BATCH_VALUES // (len(inputs.features) * length + horizon))
    for start in range(0, len(targets), batch_rows):
        batch = slice(start, start + batch_rows)
        past = np.asarray(windows[batch])[:, channel].astype(np.float64)
        future = targets[batch].reshape(-1, horizon)
        for lag in sums:
            repeated = past[:, length - lag + np.arange(horizon) % lag]
            sums[lag] += float(np.square(repeated - future).sum())
    return {f"{LAG_ERROR_PREFIX}{lag}": total / (len(targets) * horizon) for lag, total in sums.items()}
