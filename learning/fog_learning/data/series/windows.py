"""Cut the rows of a time series into sliding windows of shape (columns, length), for training and for prediction.

A window lies within one run of rows without a gap, which messages call a stretch. The starts and ends of runs and
windows are positions in `Series.rows`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from fog_common.wire.data.windows import Windowing
from fog_common.wire.text import format_list
from fog_learning.array_type import Array
from fog_learning.data.arrays import check_fits_in_memory, smallest_float_dtype
from fog_learning.data.base import DataError, Dataset, LoadOptions
from fog_learning.data.labels import Labels, encode_labels, normalise_label
from fog_learning.data.series.columns import SeriesColumns, read_series
from fog_learning.data.series.findings import series_counters, series_warnings, summarise_windows
from fog_learning.data.series.holdout import split_by_time
from fog_learning.data.series.machines import machine_numbers
from fog_learning.data.series.timeline import Series, format_time
from fog_learning.data.tables.dataset import table_conventions
from fog_learning.data.tables.files import TrainTestFiles, find_table_files
from fog_learning.data.tables.prediction import PredictionInputs
from fog_learning.data.tables.reader.files import TABLE_SUFFIXES_HINT
from fog_learning.data.train_test import HOLDOUT_FRACTION, list_visible
from fog_learning.job.table_format import TableFormat

MAX_WINDOW_VALUES: Final = 1 << 28
"""The limit on the values in all windows of a table, which is 1 GiB in float32. Each window copies its rows."""
MAX_SEARCHED_FOLDERS: Final = 20
NO_IDS_REASON: Final = (
    "windows have none; leave data.local out, or make the windows beforehand and store them with ids in an npz file"
)


def _folders_with_tables(path: Path, options: LoadOptions) -> list[str]:
    names = []
    for folder in filter(Path.is_dir, list_visible(path)[:MAX_SEARCHED_FOLDERS]):
        with suppress(DataError):
            if find_table_files(folder, LoadOptions(format=options.format)) is not None:
                names.append(folder.name)
    return names


def find_series_files(name: str, path: Path, options: LoadOptions) -> TrainTestFiles:
    files = find_table_files(path, LoadOptions(format=options.format))
    if files is None and path.is_dir() and (folders := _folders_with_tables(path, options)):
        remedy = "if each is one node's, name it under `datasets:` in that agent's configuration"
        raise DataError(
            f"data set {name}: {path} holds no table, but its folders do ({format_list(folders, 4)}); {remedy}",
            f"it holds no table, but its folders do; {remedy}",
        )
    if files is None:
        remedy = f"{TABLE_SUFFIXES_HINT}; for other data, remove the section"
        raise DataError(
            f"data set {name}: data.windows cuts the rows of a table, but {path} holds none; {remedy}",
            f"data.windows cuts the rows of a table, but the data set is none; {remedy}",
        )
    return files


def load_windows(name: str, path: Path, options: LoadOptions) -> Dataset:
    """Load the table at `path` as windows. Without test files, the latest fifth is the test part.

    Raises:
        DataError: The path holds no table, the table does not suit `options.windows`, or it gives too few windows.
    """
    assert options.windows is not None
    files = find_series_files(name, path, options)
    series_columns = read_series(files.train, options, options.windows, "training")
    windowing = series_columns.windowing
    features = tuple(series_columns.features)
    conventions = table_conventions(filter(None, [series_columns.time]), options)
    ordered_rows = series_columns.series.rows
    dtype = max(  # compares the names, so "float64" wins if any column needs it
        smallest_float_dtype(column.values[ordered_rows][~column.missing[ordered_rows], None])
        for column in series_columns.features.values()
    )
    parts = [series_columns]
    if files.test:
        test_options = replace(options, features=features, conventions=conventions)
        parts.append(read_series(files.test, test_options, windowing, "testing"))
    width = windowing.length + windowing.forecast
    starts = [part.series.window_starts(width, windowing.step)[0] for part in parts]
    _check_size(series_columns, sum(map(len, starts)), dtype)
    notes = []
    for part, part_starts in zip(parts, starts, strict=True):
        notes += [*part.notes, summarise_windows(part, len(part_starts), width)]
    part_targets = [
        _window_targets(part, part_starts, part_starts + width, windowing)
        for part, part_starts in zip(parts, starts, strict=True)
    ]
    window_counts = [len(part_starts) for part_starts in starts]
    y, outputs, names = _encode_targets(series_columns.location, part_targets, window_counts, windowing)
    spans = _window_spans(series_columns.series, starts[0], windowing)
    if not files.test:
        train, test = np.arange(len(spans)), np.arange(0)
        if options.hold_out_test:
            train, test = split_by_time(spans, y[0], HOLDOUT_FRACTION)
        if options.hold_out_test and not len(test):
            raise DataError(
                f"{series_columns.location} gives {len(train)} windows, which all overlap, so none can be held out; "
                "lower data.windows.length",
                "all windows overlap, so none can be held out; lower data.windows.length",
            )
        parts = [series_columns, series_columns]
        starts = [starts[0][train], starts[0][test]]
        y = [y[0][train], y[0][test]]
        spans = spans[train]
    train_x, test_x = (
        _cut_windows(part, part_starts, windowing.length, dtype)
        for part, part_starts in zip(parts, starts, strict=True)
    )
    return Dataset(
        name,
        train_x,
        y[0],
        test_x,
        y[1],
        outputs,
        class_names=names,
        windows=windowing,
        train_spans=spans,
        group_machines=machine_numbers(series_columns),
        origin=str(path),
        features=features,
        notes=(*series_warnings(series_columns, width), *files.notes, *notes),
        conventions=conventions,
        no_ids_reason=NO_IDS_REASON,
        counters=series_counters(series_columns),
    )


def series_files(path: Path, format: TableFormat) -> tuple[Path, ...]:
    """Return the tables at `path` to cut into windows for prediction, or () if it holds ready-made arrays."""
    if path.is_file() and path.suffix.lower() == ".json":
        with path.open("rb") as file:
            # A JSON table begins with an object or a list of objects, whereas an array holds lists or numbers.
            return (path,) if re.match(rb"[^\[{]*\[?[\s\0]*\{", file.read(4096)) else ()
    files = find_table_files(path, LoadOptions(format=format))
    return () if files is None else (*files.train, *files.test)


def read_prediction_windows(files: Sequence[Path], options: LoadOptions, shape: tuple[int, ...]) -> PredictionInputs:
    """Cut a table into windows in the same way as a trained model's data was cut.

    A forecasting model also gets the last window before each gap and each end, whose targets are NaN.

    Returns:
        The windows, each named by its group and the time of its last row.

    Raises:
        DataError: The table lacks a column, has another rate, or gives no window.
    """
    windowing = options.windows
    assert windowing is not None
    if shape != (len(options.features), windowing.length):
        raise DataError(
            f"the model takes examples of shape {shape}, which are not its windows of {windowing}; export it again"
        )
    series_columns = read_series(files, options, windowing, "prediction")
    starts, ends = series_columns.series.window_starts(
        windowing.length, windowing.step, include_last=bool(windowing.forecast)
    )
    _check_size(series_columns, len(starts), "float64")
    summary = summarise_windows(series_columns, len(starts), windowing.length)
    notes = (*series_columns.warnings, *series_columns.notes, summary)
    last_rows = series_columns.series.rows[starts + windowing.length - 1].tolist()
    names = [
        f"row {row + 1}" if series_columns.time is None else format_time(series_columns.time, row) for row in last_rows
    ]
    if series_columns.group is not None:
        names = [
            f"{series_columns.group.words[series_columns.group.values[row]]} {name}"
            for row, name in zip(last_rows, names, strict=True)
        ]
    x = _cut_windows(series_columns, starts, windowing.length, "float64")
    inputs = PredictionInputs(x, tuple(names), notes=notes)
    y = _window_targets(series_columns, starts, ends, windowing)
    if isinstance(y, Labels):
        return replace(inputs, labels=tuple(y.names[index] for index in y.index.tolist()))
    return inputs if y is None or np.isnan(y).all() else replace(inputs, targets=y)


def _check_size(series_columns: SeriesColumns, windows: int, dtype: str) -> None:
    """Raise `DataError` if the windows, with the values that they forecast, would take too much memory."""
    windowing = series_columns.windowing
    input_values = windows * len(series_columns.features) * windowing.length
    target_values = windows * windowing.forecast
    remedy = (
        f"raise data.windows.step{', lower data.windows.forecast' if windowing.forecast else ''}, or use fewer rows"
    )
    if input_values + target_values > MAX_WINDOW_VALUES:
        forecast_text = f" and a forecast of {windowing.forecast}" if windowing.forecast else ""
        raise DataError(
            f"{series_columns.location} gives {windows} windows of {len(series_columns.features)} x {windowing.length} "
            f"values{forecast_text}, but the limit is {MAX_WINDOW_VALUES} values; {remedy}",
            f"the windows hold too many values; {remedy}",
        )
    # One column is copied while it is cut. The targets are float64, and are copied when they are divided into parts.
    input_bytes = (input_values + windows * windowing.length) * np.dtype(dtype).itemsize
    check_fits_in_memory(
        f"{series_columns.location}, cut into windows,", input_bytes + 16 * target_values, remedy=remedy
    )


def _cut_windows(series_columns: SeriesColumns, starts: Array, length: int, dtype: str) -> Array:
    """Copy the windows into an array of shape (windows, columns, length)."""
    x = np.empty((len(starts), len(series_columns.features), length), dtype)
    for index, column in enumerate(series_columns.features.values()):
        values = column.values[series_columns.series.rows].astype(dtype)
        x[:, index] = np.lib.stride_tricks.sliding_window_view(values, length)[starts]
    return x


def _window_targets(
    series_columns: SeriesColumns, starts: Array, ends: Array, windowing: Windowing
) -> Labels | Array | None:
    """Return each window's target, or None without a label column.

    The target is the window's most frequent class, or its last value in a regression. For a forecast it is the values
    that follow the window, with NaN for those at or beyond the window's position in `ends`.
    """
    if series_columns.label is None:
        return None
    values = series_columns.label.values[series_columns.series.rows]
    last = starts + windowing.length - 1
    if windowing.forecast:
        padded = np.concatenate([values, np.full(windowing.forecast, np.nan)])
        future = np.lib.stride_tricks.sliding_window_view(padded, windowing.forecast)[last + 1]
        known_counts = ends - last - 1
        for index in np.flatnonzero(known_counts < windowing.forecast).tolist():
            future[index, known_counts[index] :] = np.nan
        return future[:, 0] if windowing.forecast == 1 else future
    if series_columns.label.kind != "word":
        return values[last]
    # The empty name at the end is for the index -1 of a missing label.
    label_names, codes = np.unique([*map(normalise_label, series_columns.label.words), ""], return_inverse=True)
    values = codes[values]
    changes_so_far = np.concatenate([[0], np.cumsum(np.diff(values) != 0)])
    window_labels = values[last]
    for index in np.flatnonzero(changes_so_far[starts] != changes_so_far[last]).tolist():
        # The label changes within this window. Take the most frequent one, and the latest on a tie.
        latest_first = values[starts[index] : last[index] + 1][::-1]
        window_labels[index] = latest_first[np.bincount(latest_first)[latest_first].argmax()]
    present_codes = np.unique(values)
    if (label_names[window_labels] != "").all():  # no window lacks a label, so the empty name is not a class
        present_codes = present_codes[label_names[present_codes] != ""]
    return Labels(
        np.searchsorted(present_codes, window_labels).astype(np.int64), tuple(label_names[present_codes].tolist())
    )


def _encode_targets(
    location: Path, part_targets: list[Labels | Array | None], counts: list[int], windowing: Windowing
) -> tuple[list[Array], int, tuple[str, ...]]:
    """Return the y of each part, the number of model outputs, and the class names. Unlabelled windows get class 0."""
    if classes := [targets for targets in part_targets if isinstance(targets, Labels)]:
        return encode_labels(location, classes)
    y = [
        targets if isinstance(targets, np.ndarray) else np.zeros(count, np.int64)
        for targets, count in zip(part_targets, counts, strict=True)
    ]
    return y, windowing.forecast or 1, ()


def _window_spans(series: Series, starts: Array, windowing: Windowing) -> Array:
    """Return the group, first row and exclusive end row of each window, including the rows that it forecasts."""
    return np.stack([series.groups[starts], starts, starts + windowing.length + windowing.forecast], axis=1)
