"""Cut the rows of a time series into sliding windows, both for training and for prediction.

Each window is one example of shape (columns, length). `Windowing` holds the job's `data.windows` settings: the `length`
of a window and the `step` between windows, the `time` column, the `group` column that separates several series, and
`forecast`, the number of future values of the label to predict. A window never spans a gap in time. It lies within one
run of rows without a gap, which messages call a stretch. `Series.rows` lists the table's rows by group and time, and
the starts and ends of runs and windows are positions in that list.

A column of kind `word` is categorical: its `values` are indices into its `words`, with -1 if missing. A "part" is the
training or the test part. The second argument of an error is the message that a node with private data reports instead
of the first.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np

from fog_common.disclosure import public
from fog_common.wire.data.inputs import ColumnKind
from fog_common.wire.data.windows import Windowing
from fog_learning.data.arrays import smallest_float_dtype
from fog_learning.data.base import AmbiguousDataError, DataError, Dataset, LoadOptions
from fog_learning.data.labels import Labels, encode_labels, natural_sort_key, normalise_label
from fog_learning.data.series.holdout import split_by_time
from fog_learning.data.series.timeline import DOCS_HINT, Series, build_series, format_time
from fog_learning.data.tables.column_roles import (
    drop_label_columns,
    find_id_column,
    find_label_column,
    format_column_names,
    named_column_positions,
)
from fog_learning.data.tables.dataset import check_numeric_column
from fog_learning.data.tables.files import find_table_files
from fog_learning.data.tables.prediction import PredictionInputs
from fog_learning.data.tables.reader import Column, Table, TableFiles, open_table
from fog_learning.data.train_test import HOLDOUT_FRACTION

Array = np.ndarray[Any, Any]

MAX_WINDOW_VALUES: Final = 1 << 28
"""The limit on the values in all windows of a table, which is 1 GiB in float32. Each window copies its rows."""
NO_IDS_REASON: Final = (
    "windows have none; leave data.local out, or make the windows beforehand and store them with ids in an npz file"
)


@dataclass(frozen=True, slots=True)
class _SeriesColumns:
    """The columns of a table that windows are made of."""

    location: Path
    table: Table
    features: dict[str, Column]
    label: Column | None
    time: Column | None
    group: Column | None
    series: Series


def load_windows(name: str, path: Path, options: LoadOptions) -> Dataset:
    """Load the table at `path` as windows. Without test files, the latest fifth is the test part.

    Raises:
        DataError: The path holds no table, the table does not suit `options.windows`, or it gives too few windows.
    """
    files = find_table_files(path)
    windowing = options.windows
    assert windowing is not None
    if files is None:
        raise DataError(
            f"data set {name}: data.windows cuts the rows of a table, but {path} holds none; remove the section",
            "data.windows cuts the rows of a table, but the data set is none; remove the section",
        )
    source = _open_series_table(files.train, options, windowing)
    features, label, notes = _select_columns(source, options, windowing)
    windowing = msgspec.structs.replace(windowing, label=label, skips_missing=options.missing == "drop")
    series_columns = _read_series_columns(source, features, options, windowing)
    # The period is the usual time between two rows.
    windowing = msgspec.structs.replace(windowing, period=series_columns.series.period)
    ordered_rows = series_columns.series.rows
    dtype = max(  # compares the names, so "float64" wins if any column needs it
        smallest_float_dtype(column.values[ordered_rows][~column.missing[ordered_rows], None])
        for column in series_columns.features.values()
    )
    parts = [series_columns]
    if files.test:
        parts.append(
            _read_series_columns(_open_series_table(files.test, options, windowing), features, options, windowing)
        )
    width = windowing.length + windowing.forecast
    starts = [part.series.window_starts(width, windowing.step)[0] for part in parts]
    for part, part_starts in zip(parts, starts, strict=True):
        notes += [*part.table.notes, *part.series.notes, _summarise_windows(part, len(part_starts), width)]
    part_targets = [
        _window_targets(part, part_starts, part_starts + width, windowing)
        for part, part_starts in zip(parts, starts, strict=True)
    ]
    window_counts = [len(part_starts) for part_starts in starts]
    y, outputs, names = _encode_targets(series_columns.location, part_targets, window_counts, windowing)
    spans = _window_spans(series_columns.series, starts[0], windowing)
    if not files.test:
        train, test = split_by_time(spans, y[0], HOLDOUT_FRACTION)
        if not len(test):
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
        origin=str(path),
        features=features,
        notes=(*files.notes, *notes),
        no_ids_reason=NO_IDS_REASON,
    )


def series_files(path: Path) -> tuple[Path, ...]:
    """Return the tables at `path` to cut into windows for prediction, or () if it holds ready-made arrays."""
    if path.is_file() and path.suffix.lower() == ".json":
        with path.open("rb") as file:
            # A JSON table begins with an object or a list of objects, whereas an array holds lists or numbers.
            return (path,) if re.match(rb"[^\[{]*\[?[\s\0]*\{", file.read(4096)) else ()
    files = find_table_files(path)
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
    source = _open_series_table(files, options, windowing)
    series_columns = _read_series_columns(source, options.features, options, windowing, for_prediction=True)
    starts, ends = series_columns.series.window_starts(
        windowing.length, windowing.step, include_last=bool(windowing.forecast)
    )
    notes = (
        *series_columns.table.notes,
        *series_columns.series.notes,
        _summarise_windows(series_columns, len(starts), windowing.length),
    )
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


# -- columns -------------------------------------------------------------------------------


def _open_series_table(files: Sequence[Path], options: LoadOptions, windowing: Windowing) -> TableFiles:
    other_names = filter(None, (options.label, windowing.label, windowing.time, windowing.group))
    source = open_table(files, options.format, (*options.features, *other_names))
    if not any(source.names):
        raise DataError(
            f"{files[0]} has no header; windows are made of named columns, so its first line must be their names",
            "the table has no header; windows are made of named columns, so its first line must be their names",
        )
    return source


def _select_columns(
    source: TableFiles, options: LoadOptions, windowing: Windowing
) -> tuple[tuple[str, ...], str, list[str]]:
    """Return the features in the model's order, the label's name (empty if there is none), and notes."""
    file = source.files[0]
    notes = []
    positions = named_column_positions(file, source.names)
    if unknown := [name for name in options.ignore if name not in positions]:
        notes.append(f"{file} has no column {format_column_names(unknown)} to ignore")
    usable = [name for name in positions if name not in (windowing.time, windowing.group, *options.ignore)]
    any_column_may_be_label = windowing.forecast or options.label == windowing.group
    label = _find_label(file, list(positions) if any_column_may_be_label else usable, options)
    if not options.labelled:
        usable = drop_label_columns(file, usable, options, notes)
    if not windowing.forecast:
        if label in options.features:
            raise DataError(
                public(
                    f"data.features names {label}, which is the label; "
                    "to predict its next values set data.windows.forecast"
                )
            )
        usable = [name for name in usable if name != label]
    id_name = None if options.features else find_id_column(file, positions, label, options)
    if id_name in usable:
        notes.append(
            f"{file}: column {id_name} is not used as a feature; "
            "list it in data.features if it is one, or name it in data.windows.group"
        )
        usable = [name for name in usable if name != id_name]
    features = options.features or tuple(sorted(usable, key=natural_sort_key))
    if not features:
        raise DataError(
            f"{file} has no feature columns (found: {format_column_names(positions)})",
            "the table has no feature columns",
        )
    return features, label, notes


def _find_label(file: Path, names: list[str], options: LoadOptions) -> str:
    if not options.labelled:
        return ""
    return find_label_column(
        file, [name for name in names if options.label or name not in options.features], options.label
    )


def _read_series_columns(
    source: TableFiles,
    features: tuple[str, ...],
    options: LoadOptions,
    windowing: Windowing,
    for_prediction: bool = False,
) -> _SeriesColumns:
    """Read and check the columns. With `for_prediction`, the label is optional."""
    location = source.files[0] if len(source.files) == 1 else source.files[0].parent
    positions = named_column_positions(source.files[0], source.names)
    if for_prediction:  # as for a model of single rows, the letter case of a name does not matter
        required_names = [name for name in (windowing.time, windowing.group, windowing.label, *features) if name]
        position_by_folded_name = {
            name.casefold(): index for name, index in positions.items() if name not in required_names
        }
        folded_names = [name.casefold() for name in positions]
        positions |= {
            name: position_by_folded_name[name.casefold()]
            for name in required_names
            if name.casefold() in position_by_folded_name and folded_names.count(name.casefold()) == 1
        }
    names_by_key = {
        "data.windows.time": (windowing.time,),
        "data.windows.group": (windowing.group,),
        "data.features": features,
    }
    if not for_prediction:
        names_by_key["data.label"] = (windowing.label,)
    for key, names in names_by_key.items():
        if missing := [name for name in names if name and name not in positions]:
            reason = f"on which the model was trained ({key})" if for_prediction else f"which the job needs ({key})"
            raise DataError(
                f"{location} has no column {format_column_names(missing)}, {reason}; found: "
                f"{format_column_names(positions)}",
                f"the table has no column {format_column_names(missing)}, {reason}",
            )
    kinds: dict[str, ColumnKind | None] = {
        windowing.label: "number" if options.regression else "word",
        windowing.group: "word",
    }
    kinds |= dict.fromkeys((windowing.time, *features))
    table = source.read({positions[name]: kind for name, kind in kinds.items() if name in positions})
    if not table.rows:
        raise DataError(f"{location} has no rows", "the table has no rows")
    columns_by_name = {name: table.columns[positions[name]] for name in kinds if name in positions}
    _check_kinds(table, columns_by_name, features, windowing)
    usable = np.ones(table.rows, bool)
    for name, column in columns_by_name.items():
        is_missing = column.missing
        if name == windowing.label and column.kind == "word":
            # The last entry is for the index -1 of a missing word.
            word_is_missing = np.array([*(not normalise_label(word) for word in column.words), True])
            is_missing = word_is_missing[column.values]
        is_optional = for_prediction and name == windowing.label and name not in features
        if not is_optional:
            if is_missing.any() and not windowing.skips_missing:
                remedy = "complete or remove the row"
                if not for_prediction:
                    remedy += ", or set data.missing: drop, with which it leaves a gap"
                raise DataError(
                    f"{table.locate_row(int(is_missing.argmax()))}, column {name}: the value is missing; {remedy}",
                    f"in column {name}, a value is missing; {remedy}",
                )
            usable &= ~is_missing
        if column.kind != "word":
            filled_column = Column(column.kind, np.where(is_missing, 0.0, column.values))
            check_numeric_column(replace(table, columns={0: filled_column}), 0, name, "correct or remove the row")
    if not usable.any():
        raise DataError(
            f"{location}: each of its {table.rows} rows lacks a value; leave the empty columns out with data.ignore",
            "every row lacks a value; leave the empty columns out with data.ignore",
        )
    time, group = columns_by_name.get(windowing.time), columns_by_name.get(windowing.group)
    series = build_series(location, table, time, group, usable, windowing)
    return _SeriesColumns(
        location,
        table,
        {name: columns_by_name[name] for name in features},
        columns_by_name.get(windowing.label),
        time,
        group,
        series,
    )


def _check_kinds(
    table: Table, columns_by_name: dict[str, Column], features: tuple[str, ...], windowing: Windowing
) -> None:
    """Raise a DataError if a feature or the time has the wrong kind.

    It is an `AmbiguousDataError` if the job file can settle it.
    """
    for name in features:
        kind = columns_by_name[name].kind
        if kind in ("word", "time") and not columns_by_name[name].missing.all():
            key = "group" if kind == "word" else "time"
            hint = "" if getattr(windowing, key) else f"name the column in data.windows.{key}, or "
            raise AmbiguousDataError(
                f"{table.locate_row(0)}, column {name}: windows hold numbers and booleans, not {kind}s; "
                f"{hint}leave it out with data.ignore",
                f"column {name} holds {kind}s, but windows hold numbers and booleans; "
                f"{hint}leave it out with data.ignore",
            )
    if not windowing.time:
        return
    time = columns_by_name[windowing.time]
    if time.kind not in ("time", "number") and not time.missing.all():
        raise DataError(
            f"{table.locate_row(0)}, column {windowing.time}: it holds {time.kind}s, "
            "but data.windows.time needs timestamps or numbers; data.format.time_format gives an unusual spelling",
            f"column {windowing.time} holds neither timestamps nor numbers, which data.windows.time needs",
        )


# -- windows -------------------------------------------------------------------------------


def _summarise_windows(series_columns: _SeriesColumns, windows: int, width: int) -> str:
    """Return a note on how many windows the rows gave. Raise `DataError` if they gave none."""
    series = series_columns.series
    run_starts, run_ends = series.runs.T
    lengths = run_ends - run_starts
    groups = len(set(series.groups[run_starts].tolist()))
    gaps = f"{len(lengths) - groups} gaps" + (f", at a period of {series.period:.4g}" if series.period else "")
    if not windows:
        raise DataError(
            f"{series_columns.location} gives no window: "
            f"one needs {width} rows, and the longest stretch has {lengths.max(initial=0)} ({groups} series, {gaps}); "
            f"give more rows, or train with a lower data.windows.length or a higher data.windows.gap; {DOCS_HINT}",
            "no stretch of rows is long enough for a window; "
            "give more rows, or lower data.windows.length, or raise data.windows.gap",
        )
    skipped_rows = series_columns.table.rows - int(lengths[lengths >= width].sum())
    skipped_text = (
        f"; {skipped_rows} rows are in no stretch of {width} complete rows and are left out" if skipped_rows else ""
    )
    if (group := series_columns.group) is not None:
        used = set(group.values[series.rows[run_starts[lengths >= width]]].tolist())
        if unused_groups := [name for code, name in enumerate(group.words) if code not in used]:
            skipped_text += f"; no window comes from {format_column_names(unused_groups)}"
    return (
        f"{series_columns.location}: "
        f"{windows} windows from {series_columns.table.rows} rows in {groups} series with {gaps}{skipped_text}"
    )


def _cut_windows(series_columns: _SeriesColumns, starts: Array, length: int, dtype: str) -> Array:
    """Copy the windows into an array of shape (windows, columns, length)."""
    if len(starts) * len(series_columns.features) * length > MAX_WINDOW_VALUES:
        raise DataError(
            f"{series_columns.location} gives {len(starts)} windows of {len(series_columns.features)} x {length} "
            f"values, but the limit is {MAX_WINDOW_VALUES} values; raise data.windows.step, or use fewer rows",
            "the windows hold too many values; raise data.windows.step, or use fewer rows",
        )
    x = np.empty((len(starts), len(series_columns.features), length), dtype)
    for index, column in enumerate(series_columns.features.values()):
        values = column.values[series_columns.series.rows].astype(dtype)
        x[:, index] = np.lib.stride_tricks.sliding_window_view(values, length)[starts]
    return x


def _window_targets(
    series_columns: _SeriesColumns, starts: Array, ends: Array, windowing: Windowing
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
        positions = last[:, None] + np.arange(1, windowing.forecast + 1)
        future = np.where(positions < ends[:, None], values[np.minimum(positions, len(values) - 1)], np.nan)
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
