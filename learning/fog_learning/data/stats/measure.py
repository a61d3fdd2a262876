"""Computes the statistics that a node reports about its columns. All rules on what may leave the node are here.

To protect single rows, no count below `MIN_REPORTED_COUNT` is reported, and None stands for such a count. A channel of
images counts as one column, with many values per row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from math import sqrt
from pathlib import Path
from typing import Final

import numpy as np
from msgspec.structs import replace

from fog_common.wire.data.data_stats import (
    HISTOGRAM_BINS,
    MAX_CATEGORIES,
    MIN_REPORTED_COUNT,
    BinRun,
    ColumnSummary,
    DatasetSummary,
)
from fog_common.wire.types import MAX_ITEMS
from fog_learning.array_type import Array
from fog_learning.data.labels import normalise_label
from fog_learning.data.lazy import BLOCK_VALUES
from fog_learning.data.rounding import rounded_moments
from fog_learning.data.stats.source import MAX_NAME_CHARS, DatasetColumns, read_table_columns
from fog_learning.data.tables.reader import TABLE_SUFFIXES, Column
from fog_learning.job.table_format import TableFormat

MAX_LIKELY_CLASSES: Final = 100
"""An integer column with at most this many distinct values may hold classes."""
MAX_MAGNITUDE: Final = 1e90
"""Larger numbers, infinity among them, count as missing."""


def read_dataset_columns(
    name: str, path: Path, label: str, format: TableFormat, may_sample: bool = False
) -> DatasetColumns:
    """Read all rows of a data set, those for testing too, or with `may_sample` some of a large table without a label.

    Raises:
        DataError: The files cannot be read.
    """
    if path.name.lower().endswith(TABLE_SUFFIXES) and path.is_file():
        return read_table_columns((path,), (), label, format, may_sample)
    from fog_learning.data.stats.other_sources import read_columns

    return read_columns(name, path, label, format, may_sample)


def survey_dataset(
    name: str, path: Path, label: str, format: TableFormat, min_rows: int, withhold_classes: bool = False
) -> DatasetSummary:
    """Describe a data set for the choice of a job. A long time series without a label is judged by a sample."""
    source = read_dataset_columns(name, path, label, format, may_sample=True)
    summary = measure_dataset(source, min_rows, {}, withhold_classes, with_patterns=True)
    if not source.all_rows:
        return summary
    if summary.patterns is None or summary.patterns.series is None:
        return measure_dataset(read_dataset_columns(name, path, label, format), min_rows, {}, withhold_classes, True)
    # The other rows may lack a value.
    columns = {name: replace(column, missing=None) for name, column in summary.columns.items()}
    return replace(summary, rows=source.all_rows, columns=columns)


def measure_dataset(
    source: DatasetColumns,
    min_rows: int,
    limits: Mapping[str, tuple[float, float]],
    withhold_classes: bool = False,
    with_patterns: bool = False,
) -> DatasetSummary:
    """Summarise a data set, leaving out anything that describes too few rows.

    Args:
        min_rows: A data set or a column with fewer values is not described.
        limits: The range of the equal-width bins, for each column that should get a histogram.
        withhold_classes: Describe neither the label nor any column that may hold classes, since the operator chooses
            which one is the label.
        with_patterns: Also describe how a table is built.
    """
    if source.rows < min_rows:
        return DatasetSummary(source.rows if source.rows >= MIN_REPORTED_COUNT else None)
    columns = {}
    for name, column in source.columns.items():
        is_label = name == source.label
        values = _present_values(column)
        missing = len(column.values) - len(values)
        if 0 < len(values) < MIN_REPORTED_COUNT:  # the number of missing values would reveal this small count
            missing = source.rows
        may_be_classes = (is_label or withhold_classes) and _may_be_classes(column, values)
        summary = ColumnSummary(
            "word" if is_label and may_be_classes else column.kind,
            None if 0 < missing < MIN_REPORTED_COUNT else missing,
        )
        if withhold_classes and (is_label or may_be_classes):
            columns[name] = replace(summary, withheld=True)
        elif len(values) < min_rows:
            columns[name] = summary
        elif summary.kind in ("word", "boolean"):
            columns[name] = replace(summary, category_counts=_count_words(column, values, is_label))
        else:
            moments = _moments(values)
            bin_runs = _histogram(values, *limits[name]) if name in limits else ()
            columns[name] = replace(summary, moments=moments, bin_runs=bin_runs)
    objects = None if withhold_classes or source.objects is None else _reported_objects(source.objects)
    summary_of_all = DatasetSummary(
        source.rows, source.shape, source.label, columns, source.notes[:20], objects=objects
    )
    is_table = not source.shape and source.objects is None
    if not (with_patterns and is_table):
        return summary_of_all
    from fog_learning.data.stats.patterns import find_patterns

    return replace(summary_of_all, patterns=find_patterns(source, withhold_classes))


def _reported_objects(objects: Mapping[str, tuple[int, int]]) -> dict[str, tuple[int, int]]:
    """Return the classes that enough photos show. Many boxes do not suffice, since they may be of one photo."""
    most_first = sorted(objects.items(), key=lambda item: item[1], reverse=True)[:MAX_ITEMS]
    return {name[:MAX_NAME_CHARS]: counts for name, counts in most_first if counts[0] >= MIN_REPORTED_COUNT}


def merge_small_bins(counts: Sequence[int], min_count: int) -> tuple[BinRun, ...]:
    """Merge adjacent bins until each run of bins holds `min_count` values, and drop what remains.

    A run is returned as (first bin, exclusive end, count). It begins where the previous run ended, even if that bin is
    empty, so that it does not reveal where the smallest value lies.
    """
    runs = []
    first = 0
    run_count = 0
    for index, count in enumerate(counts):
        if count >= min_count:  # this bin is a run by itself, and the unfinished run before it is dropped
            first, run_count = index, count
        else:
            run_count += count
        if run_count >= min_count:
            runs.append((first, index + 1, run_count))
            first, run_count = index + 1, 0
    return tuple(runs)


def _present_values(column: Column) -> Array:
    values = column.values
    if column.kind == "word":
        return np.asarray(values[values >= 0])
    if values.ndim > 1:
        return values
    is_present = np.abs(values.astype(np.float64, copy=False)) < MAX_MAGNITUDE
    return values if is_present.all() else np.asarray(values[is_present])


def _may_be_classes(column: Column, values: Array) -> bool:
    if column.kind != "number" or values.ndim > 1:
        return column.kind in ("word", "boolean")
    distinct = np.unique(values)
    # A long column may have more classes, as long as they average at least MIN_REPORTED_COUNT rows each.
    max_classes = max(MAX_LIKELY_CLASSES, min(MAX_ITEMS, len(values) // MIN_REPORTED_COUNT))
    return bool((distinct % 1 == 0).all()) and len(distinct) <= max_classes


def _count_words(column: Column, values: Array, is_label: bool) -> dict[str, int]:
    counts = Counter[str]()
    distinct_values, value_counts = np.unique(values, return_counts=True)
    for value, count in zip(distinct_values.tolist(), value_counts.tolist(), strict=True):
        if column.kind == "word":
            text = column.words[value]
        elif column.kind == "boolean":
            text = ("false", "true")[int(value)]
        else:
            text = str(value)
        if is_label:
            text = normalise_label(text)
        counts[text[:MAX_NAME_CHARS]] += count
    return {
        text: count
        for text, count in counts.most_common(MAX_ITEMS if is_label else MAX_CATEGORIES)
        if count >= MIN_REPORTED_COUNT
    }


def _chunks(values: Array) -> Iterator[Array]:
    """Yield the values as float64 in chunks of about BLOCK_VALUES, since a copy of all images would be large."""
    rows_per_chunk = max(1, BLOCK_VALUES // values[0].size)
    return (
        values[first : first + rows_per_chunk].astype(np.float64, copy=False).ravel()
        for first in range(0, len(values), rows_per_chunk)
    )


def _moments(values: Array) -> tuple[float, float]:
    """Return the mean and the standard deviation, rounded so that they show no single value."""
    first_value = float(values.flat[0])  # so that a constant column has a deviation of exactly 0
    mean = first_value + sum(float((chunk - first_value).sum()) for chunk in _chunks(values)) / values.size
    variance = sum(float(np.square(chunk - mean).sum()) for chunk in _chunks(values)) / values.size
    farthest = max(float(values.max()) - mean, mean - float(values.min()))
    mean, variance = rounded_moments(mean, variance, farthest, len(values))
    return mean, sqrt(variance)


def _histogram(values: Array, low: float, high: float) -> tuple[BinRun, ...]:
    """Count the values in equal bins from `low` to `high`, with one more bin below and one above."""
    edges = np.linspace(low, max(low, high), HISTOGRAM_BINS + 1)
    counts = np.zeros(HISTOGRAM_BINS + 2, np.int64)
    for chunk in _chunks(values):
        counts += np.diff(np.searchsorted(np.sort(chunk), edges), prepend=0, append=len(chunk))
    # For images the minimum count is in pixels, so that they come from at least MIN_REPORTED_COUNT images.
    return merge_small_bins(counts.tolist(), MIN_REPORTED_COUNT * values[0].size)
