"""Tell the user how a time series became windows, and warn where the model would learn something else than is meant."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import numpy as np

from fog_common.disclosure import Problem
from fog_common.wire.data.recorded_tables import SERIES_COLUMN
from fog_learning.data.base import DataError
from fog_learning.data.labels import merged_labels_note
from fog_learning.data.series.columns import SeriesColumns
from fog_learning.data.series.layout import split_by
from fog_learning.data.series.timeline import DOCS_HINT, format_duration, round_period
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.data.tables.counters import counting_features
from fog_learning.data.tables.long_layout import quantity_columns, value_column

_MAX_LOST_SHARE: Final = 0.2
"""The share of rows that may be in no window before resampling is suggested."""
_MAX_SPREAD_RATIO: Final = 5
"""Groups may be different quantities if all values together spread this much further than those of one group."""


def series_warnings(columns: SeriesColumns, width: int, shares_scale: bool = True) -> list[str]:
    """Return the warnings about a training table, for windows of `width` rows."""
    return [
        *(_mixed_quantity_warnings(columns) if shares_scale else ()),
        *_lost_row_warnings(columns, width),
        *columns.warnings,
        *merged_labels_note(columns.location, columns.label.words if columns.label else ()),
    ]


def series_counters(columns: SeriesColumns) -> tuple[str, ...]:
    """Return the features that only count."""
    if columns.windowing.resampled:
        return columns.counters_before_resampling
    rows = columns.series.rows
    ordered = {name: replace(found, values=found.values[rows]) for name, found in columns.features.items()}
    return counting_features(ordered, columns.windowing.label)


def summarise_windows(columns: SeriesColumns, windows: int, width: int) -> str:
    """Return a note on how many windows the rows gave. Raise `DataError` if they gave none."""
    series = columns.series
    run_starts, run_ends = series.runs.T
    lengths = run_ends - run_starts
    groups = len(set(series.groups[run_starts].tolist()))
    gaps = f"{len(lengths) - groups} gaps"
    if series.period and columns.time is not None:
        gaps += f", at a period of {format_duration(series.period, columns.time)}"
    if not windows:
        remedy = "give more rows, or train with a lower data.windows.length"
        if columns.windowing.resampled:
            remedy += ", a shorter data.windows.period or a higher data.windows.gap"
        else:
            remedy += " or a higher data.windows.gap, or resample uneven times with data.windows.period"
        if columns.time is not None and columns.time.kind == "number":
            remedy += "; if the times are the digits of a date, set data.format.time_format"
        raise DataError(
            f"{columns.location} gives no window: one needs {width} rows, "
            f"and the longest stretch has {lengths.max(initial=0)} ({groups} series, {gaps}); {remedy}; {DOCS_HINT}",
            f"no stretch of rows is long enough for a window; {remedy}",
        )
    skipped_rows = columns.rows - int(lengths[lengths >= width].sum())
    skipped_text = (
        f"; {skipped_rows} rows are in no stretch of {width} complete rows and are left out" if skipped_rows else ""
    )
    if (group := columns.group) is not None:
        used = set(group.values[series.rows[run_starts[lengths >= width]]].tolist())
        if unused_groups := [repr(name) for code, name in enumerate(group.words) if code not in used]:
            skipped_text += f"; no window comes from {format_column_names(unused_groups)}"
    return (
        f"{columns.location}: {windows} windows from {columns.rows} rows in {groups} series with {gaps}{skipped_text}"
    )


def _lost_row_warnings(columns: SeriesColumns, width: int) -> list[str]:
    """Suggest resampling if many rows lie in stretches that are too short for a window."""
    series = columns.series
    lengths = np.diff(series.runs).ravel()
    lost_share = lengths[lengths < width].sum() / len(series.rows)
    if columns.time is None or columns.windowing.resampled or lost_share <= _MAX_LOST_SHARE:
        return []
    intervals = np.diff(columns.time.values[series.rows])[np.diff(series.groups) == 0]
    if not len(intervals):
        return []
    period = round_period(float(np.median(intervals)), columns.time)
    note = (
        f"{columns.location}: {lost_share:.0%} of the rows are in no window, because their times have many gaps; "
        f"to use them all, resample them with data.windows.period: {period:g}"
    )
    return [Problem(note, unsealed=note)]  # the period leaves the node anyway


def _mixed_quantity_warnings(columns: SeriesColumns) -> list[str]:
    """Warn if the groups seem to be the different quantities of a long table, which then share one scale."""
    group_name = columns.windowing.group
    value_name = next(iter(columns.features)) if len(columns.features) == 1 else ""
    if quantity_columns([group_name]):
        value_name = value_name or value_column(columns.features)
    if not group_name or not value_name or (group_name == SERIES_COLUMN and columns.windowing.quantity):
        return []
    values = columns.features[value_name].values[columns.series.rows]
    present = ~np.isnan(values)
    values = values[present]
    by_group = split_by(values, columns.series.groups[present])
    spreads = [found.std() for found in by_group if len(found) >= 10 and np.ptp(found)]
    if not spreads or values.std() <= _MAX_SPREAD_RATIO * min(spreads):
        return []
    return [
        f"{columns.location}: the groups in {group_name} differ so much in {value_name} that they may be different "
        "quantities, and their one scale hides changes in the smaller; to give each its own column, "
        f"replace data.windows.group with data.windows.quantity: {group_name}"
    ]
