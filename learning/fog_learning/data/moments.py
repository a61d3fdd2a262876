"""Measure the moments of a node's training rows, from which the normalisation of a job's inputs is derived.

The moments are the count, the mean and the sum of squared deviations (`m2`). They are always computed in float64. The
job's `data.scale` says whether inputs are standardised with the moments of all nodes (`shared`) or with each node's own
(`per_node`). A value is normalised as (value - shift) / divide.
"""

from __future__ import annotations

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.data.inputs import ExampleSummary, Moments, NodeColumn
from fog_learning.array_type import Array
from fog_learning.data.array_files.sklearn_sets import ORIGIN as BUILT_IN_ORIGIN
from fog_learning.data.base import Dataset
from fog_learning.data.box_targets import label_map_shape
from fog_learning.data.lazy import iter_row_blocks
from fog_learning.data.rounding import rounded_moments
from fog_learning.data.tables.columns import MIN_ROWS_PER_WORD, UNSCALED_KINDS
from fog_learning.job.sections import Data
from fog_learning.job.sums import MIN_EXAMPLES


def describe_examples(dataset: Dataset, data: Data) -> ExampleSummary:
    """Summarise the training part: its shape, its names, and the moments that the job's `data.scale` needs.

    `windows`, `image` and `text` record how a time series was cut, images were resized and texts were tokenised.
    """
    known_scale = dataset.scale if data.scale == "shared" else None
    needs_moments = known_scale is None and data.scale in ("shared", "per_node")
    if dataset.columns:
        return _describe_raw_examples(dataset, data, needs_moments or data.missing == "mean")
    is_regression = dataset.train_y.dtype.kind == "f"
    data_moments = None
    if needs_moments or is_regression:
        is_public = dataset.origin == str(BUILT_IN_ORIGIN)
        data_moments = compute_moments(dataset.train_x if needs_moments else None, dataset.train_y, exact=is_public)
    shift, divide = (known_scale.shift, known_scale.divide) if known_scale is not None else ((), ())
    return ExampleSummary(
        dataset.input_shape,
        dataset.features,
        dataset.class_names,
        shift,
        divide,
        data_moments,
        windows=dataset.windows or UNSET,
        image=dataset.image or UNSET,
        text=dataset.text or UNSET,
        sound=dataset.sound or UNSET,
        label_shape=label_map_shape(dataset.train_y) or UNSET,
        conventions=dataset.conventions or UNSET,
    )


def _describe_raw_examples(dataset: Dataset, data: Data, needs_moments: bool) -> ExampleSummary:
    """Summarise a table that still needs encoding, because it has non-numeric columns or missing values (NaN).

    Columns of words (categorical values) and of times get no moments. Rare words are not reported. With `data.local`,
    each node has its own private files, so a column with too few values gets no moments either.
    """
    columns, means, m2_values = [], [], []
    for index, column in enumerate(dataset.columns):
        values = dataset.train_x[:, index].astype(np.float64)
        if isinstance(data.missing, float | int) and column.kind not in UNSCALED_KINDS:
            values[np.isnan(values)] = data.missing
        present = values[~np.isnan(values)]
        counts = np.bincount(present.astype(np.int64)) if column.kind == "word" else np.empty(0)
        words = tuple(sorted(column.words[code] for code in np.flatnonzero(counts >= MIN_ROWS_PER_WORD)))
        # The mean of a few values would reveal too much about single rows.
        too_few_values = data.local and len(present) < min(len(values), data.min_rows)
        reports_moments = needs_moments and column.kind not in UNSCALED_KINDS and not too_few_values
        rows = len(present) if reports_moments else 0
        if 0 < rows < MIN_EXAMPLES < data.min_rows <= len(values):  # only the rough size of so few values may show
            present = np.append(abs(present).max(), np.zeros(len(values) - 1))
        (mean,), (m2,) = _channel_moments(present[:, None]) if rows else ((0.0,), (0.0,))
        columns.append(NodeColumn(column.kind, rows, words))
        means.append(mean)
        m2_values.append(m2)
    is_regression = dataset.train_y.dtype.kind == "f"
    data_moments = compute_moments(None, dataset.train_y) if needs_moments or is_regression else None
    if data_moments is not None and needs_moments:
        data_moments = replace(data_moments, mean=tuple(means), m2=tuple(m2_values))
    return ExampleSummary(
        dataset.input_shape,
        dataset.features,
        dataset.class_names,
        moments=data_moments,
        columns=tuple(columns),
        conventions=dataset.conventions or UNSET,
    )


def compute_moments(x: Array | None, y: Array, exact: bool = False) -> Moments:
    """Compute the per-channel moments of `x` unless it is None, and those of `y` if it holds regression targets.

    They may leave the node unless they are `exact`.
    """
    mean, m2 = _channel_moments(x, exact) if x is not None else ((), ())
    regression = y.dtype.kind == "f"
    target_mean, target_m2 = _channel_moments(y.reshape(len(y), -1), exact) if regression else ((), ())
    values_per_channel = int(np.prod(x.shape[2:])) if x is not None else 1
    return Moments(len(y), len(y) * values_per_channel, mean, m2, target_mean, target_m2)


def _channel_moments(x: Array, exact: bool = False) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the mean and the sum of squared deviations of each channel.

    Values are taken relative to the channel's first value, so that a constant channel has a deviation of exactly 0.
    """
    channels = x.shape[1]
    first_values = np.asarray(x[:1]).reshape(channels, -1)[:, :1].astype(np.float64)
    mean, m2, lowest, highest = np.zeros((4, channels))
    count = 0
    for rows in iter_row_blocks(x):
        chunk = rows.reshape(len(rows), channels, -1).astype(np.float64)  # (rows, channels, positions)
        chunk -= first_values
        lowest, highest = np.minimum(lowest, chunk.min(axis=(0, 2))), np.maximum(highest, chunk.max(axis=(0, 2)))
        chunk_mean = chunk.mean(axis=(0, 2))
        chunk_count = chunk.shape[0] * chunk.shape[2]
        chunk -= chunk_mean[:, None]
        # Merge the chunk's moments into the running ones, by the parallel formula of Chan et al.
        delta = chunk_mean - mean
        chunk_weight = chunk_count / (count + chunk_count)
        m2 += np.einsum("rcp,rcp->c", chunk, chunk) + delta * delta * count * chunk_weight
        mean += delta * chunk_weight
        count += chunk_count
    farthest = np.maximum(highest - mean, mean - lowest)
    mean += first_values[:, 0]
    if not exact:
        mean, variances = np.vectorize(rounded_moments, "dd")(mean, m2 / count, farthest, len(x))
        m2 = variances * count
    return tuple(mean.tolist()), tuple(m2.tolist())
