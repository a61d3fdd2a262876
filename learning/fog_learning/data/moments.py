"""Moments of rows: count, mean and sum of squared deviations, in float64 whatever the rows are stored as."""

from __future__ import annotations

from typing import Any

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.compat.deprecation import keep_old_names
from fog_common.wire.data.inputs import ExampleSet, Moments, NodeColumn
from fog_learning.data.base import Dataset
from fog_learning.data.lazy import blocks
from fog_learning.data.tables.columns import LEAST_ROWS, UNSCALED
from fog_learning.job.sections import Data

Array = np.ndarray[Any, Any]


def examples_of(dataset: Dataset, data: Data) -> ExampleSet:
    """Form and numbers of a data set's training part, as far as the job's `data` section needs them for its scale."""
    constant = dataset.scale if data.scale == "shared" else None
    measured = constant is None and data.scale in ("shared", "per_node")
    if dataset.columns:
        return _raw_examples(dataset, data, measured or data.missing == "mean")
    found = moments(dataset.train_x if measured else None, dataset.train_y) if measured or dataset.train_y.dtype.kind == "f" else None
    shift, divide = (constant.shift, constant.divide) if constant is not None else ((), ())
    return ExampleSet(
        dataset.input_shape,
        dataset.features,
        dataset.class_names,
        shift,
        divide,
        found,
        windows=dataset.windows or UNSET,
        image=dataset.image or UNSET,
        text=dataset.text or UNSET,
    )


def _raw_examples(dataset: Dataset, data: Data, measured: bool) -> ExampleSet:
    """As `examples_of`, of a data set with `columns`. Words and times are not measured."""
    columns, means, squares = [], [], []
    for at, column in enumerate(dataset.columns):
        values = dataset.train_x[:, at].astype(np.float64)
        if isinstance(data.missing, float | int) and column.kind not in UNSCALED:
            values[np.isnan(values)] = data.missing
        present = values[~np.isnan(values)]
        counts = np.bincount(present.astype(np.int64)) if column.kind == "word" else np.empty(0)
        words = tuple(sorted(column.words[place] for place in np.flatnonzero(counts >= LEAST_ROWS)))
        few = data.local and len(present) < min(len(values), data.min_rows)  # their mean would say much of single rows
        rows = len(present) if measured and column.kind not in UNSCALED and not few else 0
        (mean,), (m2,) = _moments(present[:, None]) if rows else ((0.0,), (0.0,))
        columns.append(NodeColumn(column.kind, rows, words))
        means.append(mean)
        squares.append(m2)
    found = moments(None, dataset.train_y) if measured or dataset.train_y.dtype.kind == "f" else None
    if found is not None and measured:
        found = replace(found, mean=tuple(means), m2=tuple(squares))
    return ExampleSet(dataset.input_shape, dataset.features, dataset.class_names, moments=found, columns=tuple(columns))


def moments(x: Array | None, y: Array) -> Moments:
    """Of x (rows, channels or features, …), or of the targets alone (x None); of y (rows, …) only if it holds the targets of a regression."""
    mean, m2 = _moments(x) if x is not None else ((), ())
    regression = y.dtype.kind == "f"
    target_mean, target_m2 = _moments(y.reshape(len(y), -1)) if regression else ((), ())
    places = int(np.prod(x.shape[2:])) if x is not None else 1
    return Moments(len(y), len(y) * places, mean, m2, target_mean, target_m2)


def _moments(x: Array) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """(means, sums of squared deviations) per channel. Values are taken relative to the first ones, so that a constant channel has exactly 0."""
    channels = x.shape[1]
    origin = np.asarray(x[:1]).reshape(channels, -1)[:, :1].astype(np.float64)
    mean, m2, count = np.zeros(channels), np.zeros(channels), 0
    for block in blocks(x):
        chunk = block.reshape(len(block), channels, -1).astype(np.float64)
        chunk -= origin
        own, values = chunk.mean(axis=(0, 2)), chunk.shape[0] * chunk.shape[2]
        chunk -= own[:, None]
        away, share = own - mean, values / (count + values)
        m2 += np.einsum("rcp,rcp->c", chunk, chunk) + away * away * count * share
        mean += away * share
        count += values
    return tuple((mean + origin[:, 0]).tolist()), tuple(m2.tolist())


keep_old_names(__name__)
