"""Examples that are windows of the rows of a table (`data.windows`), for training and for a finished model."""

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
from fog_learning.data.arrays import exact_dtype
from fog_learning.data.base import Columns, DataError, Dataset, Unclear
from fog_learning.data.labels import Labels, natural, numbered, word
from fog_learning.data.series.holdout import split_by_time
from fog_learning.data.series.timeline import SEE, Series, moment, series_of
from fog_learning.data.tables.column_roles import id_column, label_column, listed, named_places, without_labels
from fog_learning.data.tables.dataset import check_column
from fog_learning.data.tables.files import table_files
from fog_learning.data.tables.prediction import Asked
from fog_learning.data.tables.reader import Column, Table, TableFiles, open_table
from fog_learning.data.train_test import HOLDOUT

Array = np.ndarray[Any, Any]

MOST_VALUES: Final = 1 << 28
"""In the windows of one table, each of which is a copy of its rows: 1 GiB in float32."""
NO_IDS: Final = "windows have none; leave data.local out, or make the windows beforehand and store them with ids in an npz file"


@dataclass(frozen=True, slots=True)
class _Signals:
    """The columns of a table that windows are made of."""

    where: Path
    table: Table
    features: dict[str, Column]
    label: Column | None
    time: Column | None
    group: Column | None
    series: Series


def load_windows(name: str, place: Path, columns: Columns) -> Dataset:
    """Read the table at a place as windows. Without test files, the latest fifth is the test part.

    Raises:
        DataError: The place holds no table, the table does not suit `columns.windows`, or it gives too few windows.
    """
    files, how = table_files(place), columns.windows
    assert how is not None
    if files is None:
        raise DataError(
            f"data set {name}: data.windows cuts the rows of a table, but {place} holds none; remove the section",
            "data.windows cuts the rows of a table, but the data set is none; remove the section",
        )
    source = _opened(files.train, columns, how)
    features, label, notes = _chosen(source, columns, how)
    how = msgspec.structs.replace(how, label=label, skips_missing=columns.missing == "drop")
    signals = _signals(source, features, columns, how)
    how = msgspec.structs.replace(how, period=signals.series.period)
    dtype = max(exact_dtype(column.values[signals.series.rows][~column.missing[signals.series.rows], None]) for column in signals.features.values())
    parts = [signals, *([_signals(_opened(files.test, columns, how), features, columns, how)] if files.test else [])]
    starts = [each.series.starts(how.length + how.forecast, how.step)[0] for each in parts]
    for each, own in zip(parts, starts, strict=True):
        notes += [*each.table.notes, *each.series.notes, _summary(each, len(own), how.length + how.forecast)]
    given = [_targets(each, own, own + how.length + how.forecast, how) for each, own in zip(parts, starts, strict=True)]
    y, outputs, names = _numbered(signals.where, given, [len(own) for own in starts], how)
    spans = _spans(signals.series, starts[0], how)
    if not files.test:
        train, test = split_by_time(spans, y[0], HOLDOUT)
        if not len(test):
            raise DataError(
                f"{signals.where} gives {len(train)} windows, which all overlap, so none can be held out; lower data.windows.length",
                "all windows overlap, so none can be held out; lower data.windows.length",
            )
        parts, starts, y, spans = parts * 2, [starts[0][train], starts[0][test]], [y[0][train], y[0][test]], spans[train]
    train_x, test_x = (_cut(each, own, how.length, dtype) for each, own in zip(parts, starts, strict=True))
    told: dict[str, Any] = {"origin": str(place), "features": features, "notes": (*files.notes, *notes), "no_ids": NO_IDS}
    return Dataset(name, train_x, y[0], test_x, y[1], outputs, class_names=names, windows=how, train_spans=spans, **told)


def series_files(place: Path) -> tuple[Path, ...]:
    """Find the tables at a place about which a model of windows is asked; () if it holds arrays, which are windows already."""
    if place.is_file() and place.suffix.lower() == ".json":
        with place.open("rb") as file:
            return (place,) if re.match(rb"[^\[{]*\[?[\s\0]*\{", file.read(4096)) else ()
    files = table_files(place)
    return () if files is None else (*files.train, *files.test)


def asked_windows(files: Sequence[Path], columns: Columns, shape: tuple[int, ...]) -> Asked:
    """Cut a table as a finished model's was cut. A forecast also gets the last window before each gap and end, whose targets are NaN.

    Returns:
        The windows, each named by its group and the time of its last row.

    Raises:
        DataError: The table lacks a column, has another rate, or gives no window.
    """
    how = columns.windows
    assert how is not None
    if shape != (len(columns.features), how.length):
        raise DataError(f"the model takes examples of shape {shape}, which are not its windows of {how}; export it again")
    source = _opened(files, columns, how)
    signals = _signals(source, columns.features, columns, how, asked=True)
    starts, ends = signals.series.starts(how.length, how.step, to_the_end=bool(how.forecast))
    notes = (*signals.table.notes, *signals.series.notes, _summary(signals, len(starts), how.length))
    last = signals.series.rows[starts + how.length - 1].tolist()
    names = [f"row {row + 1}" if signals.time is None else moment(signals.time, row) for row in last]
    if signals.group is not None:
        names = [f"{signals.group.words[signals.group.values[row]]} {name}" for row, name in zip(last, names, strict=True)]
    asked, y = Asked(_cut(signals, starts, how.length, "float64"), tuple(names), notes=notes), _targets(signals, starts, ends, how)
    if isinstance(y, Labels):
        return replace(asked, labels=tuple(y.words[at] for at in y.index.tolist()))
    return asked if y is None or np.isnan(y).all() else replace(asked, targets=y)


# -- columns -------------------------------------------------------------------------------


def _opened(files: Sequence[Path], columns: Columns, how: Windowing) -> TableFiles:
    source = open_table(files, columns.format, (*columns.features, *filter(None, (columns.label, how.label, how.time, how.group))))
    if not any(source.names):
        raise DataError(
            f"{files[0]} has no header; windows are made of named columns, so its first line must be their names",
            "the table has no header; windows are made of named columns, so its first line must be their names",
        )
    return source


def _chosen(source: TableFiles, columns: Columns, how: Windowing) -> tuple[tuple[str, ...], str, list[str]]:
    """Return the features in the model's order, the label ('' without one), and notes."""
    file, notes = source.files[0], []
    places = named_places(file, source.names)
    if unknown := [name for name in columns.ignore if name not in places]:
        notes.append(f"{file} has no column {listed(unknown)} to ignore")
    usable = [name for name in places if name not in (how.time, how.group, *columns.ignore)]
    label = _label(file, list(places) if how.forecast or columns.label == how.group else usable, columns)
    usable = usable if columns.labelled else without_labels(file, usable, columns, notes)
    if not how.forecast:
        if label in columns.features:
            raise DataError(public(f"data.features names {label}, which is the label; to predict its next values set data.windows.forecast"))
        usable = [name for name in usable if name != label]
    if not columns.features and (ids := id_column(file, places, label, columns)) in usable:
        notes.append(f"{file}: column {ids} is not used as a feature; list it in data.features if it is one, or name it in data.windows.group")
        usable = [name for name in usable if name != ids]
    if not (features := columns.features or tuple(sorted(usable, key=natural))):
        raise DataError(f"{file} has no feature columns (found: {listed(places)})", "the table has no feature columns")
    return features, label, notes


def _label(file: Path, names: list[str], columns: Columns) -> str:
    if not columns.labelled:
        return ""
    return label_column(file, [name for name in names if columns.label or name not in columns.features], columns.label)


def _signals(source: TableFiles, features: tuple[str, ...], columns: Columns, how: Windowing, asked: bool = False) -> _Signals:
    """Read and check the columns. asked: by a finished model, which needs no labels."""
    where = source.files[0] if len(source.files) == 1 else source.files[0].parent
    places = named_places(source.files[0], source.names)
    if asked:  # as for a model of single rows, the letter case of a name does not matter
        wanted = [name for name in (how.time, how.group, how.label, *features) if name]
        others = {name.casefold(): at for name, at in places.items() if name not in wanted}
        folded = [name.casefold() for name in places]
        places |= {name: others[name.casefold()] for name in wanted if name.casefold() in others and folded.count(name.casefold()) == 1}
    needed = {"data.windows.time": (how.time,), "data.windows.group": (how.group,), "data.features": features}
    for key, names in (needed if asked else {**needed, "data.label": (how.label,)}).items():
        if lacking := [name for name in names if name and name not in places]:
            why = f"on which the model was trained ({key})" if asked else f"which the job needs ({key})"
            raise DataError(
                f"{where} has no column {listed(lacking)}, {why}; found: {listed(places)}", f"the table has no column {listed(lacking)}, {why}"
            )
    kinds: dict[str, ColumnKind | None] = {how.label: "number" if columns.numbers else "word", how.group: "word"}
    kinds |= dict.fromkeys((how.time, *features))
    table = source.read({places[name]: kind for name, kind in kinds.items() if name in places})
    if not table.rows:
        raise DataError(f"{where} has no rows", "the table has no rows")
    read = {name: table.columns[places[name]] for name in kinds if name in places}
    _check_kinds(table, read, features, how)
    usable = np.ones(table.rows, bool)
    for name, column in read.items():
        lacks = column.missing
        if name == how.label and column.kind == "word":
            lacks = np.array([*(not word(each) for each in column.words), True])[column.values]
        if not (asked and name == how.label and name not in features):
            if lacks.any() and not how.skips_missing:
                remedy = "complete or remove the row" + ("" if asked else ", or set data.missing: drop, with which it leaves a gap")
                raise DataError(
                    f"{table.where(int(lacks.argmax()))}, column {name}: the value is missing; {remedy}",
                    f"in column {name}, a value is missing; {remedy}",
                )
            usable &= ~lacks
        if column.kind != "word":
            known = Column(column.kind, np.where(lacks, 0.0, column.values))
            check_column(replace(table, columns={0: known}), 0, name, "correct or remove the row")
    if not usable.any():
        raise DataError(
            f"{where}: each of its {table.rows} rows lacks a value; leave the empty columns out with data.ignore",
            "every row lacks a value; leave the empty columns out with data.ignore",
        )
    time, group = read.get(how.time), read.get(how.group)
    series = series_of(where, table, time, group, usable, how)
    return _Signals(where, table, {name: read[name] for name in features}, read.get(how.label), time, group, series)


def _check_kinds(table: Table, read: dict[str, Column], features: tuple[str, ...], how: Windowing) -> None:
    for name in features:
        if (kind := read[name].kind) in ("word", "time") and not read[name].missing.all():
            key = "group" if kind == "word" else "time"
            role = "" if getattr(how, key) else f"name the column in data.windows.{key}, or "
            raise Unclear(
                f"{table.where(0)}, column {name}: windows hold numbers and booleans, not {kind}s; {role}leave it out with data.ignore",
                f"column {name} holds {kind}s, but windows hold numbers and booleans; {role}leave it out with data.ignore",
            )
    if how.time and (time := read[how.time]).kind not in ("time", "number") and not time.missing.all():
        raise DataError(
            f"{table.where(0)}, column {how.time}: it holds {time.kind}s, but data.windows.time needs timestamps or numbers; "
            "data.format.time_format gives an unusual spelling",
            f"column {how.time} holds neither timestamps nor numbers, which data.windows.time needs",
        )


# -- windows -------------------------------------------------------------------------------


def _summary(signals: _Signals, windows: int, width: int) -> str:
    """Say what became of the rows. DataError without a window."""
    series = signals.series
    lengths, groups = series.runs[:, 1] - series.runs[:, 0], len(set(series.groups[series.runs[:, 0]].tolist()))
    gaps = f"{len(lengths) - groups} gaps" + (f", at a period of {series.period:.4g}" if series.period else "")
    if not windows:
        raise DataError(
            f"{signals.where} gives no window: one needs {width} rows, and the longest stretch has {lengths.max(initial=0)} ({groups} series, {gaps}); "
            f"give more rows, or train with a lower data.windows.length or a higher data.windows.gap; {SEE}",
            "no stretch of rows is long enough for a window; give more rows, or lower data.windows.length, or raise data.windows.gap",
        )
    lost = signals.table.rows - int(lengths[lengths >= width].sum())
    left = f"; {lost} rows are in no stretch of {width} complete rows and are left out" if lost else ""
    if (group := signals.group) is not None:
        used = set(group.values[series.rows[series.runs[lengths >= width, 0]]].tolist())
        if idle := [name for code, name in enumerate(group.words) if code not in used]:
            left += f"; no window comes from {listed(idle)}"
    return f"{signals.where}: {windows} windows from {signals.table.rows} rows in {groups} series with {gaps}{left}"


def _cut(signals: _Signals, starts: Array, length: int, dtype: str) -> Array:
    """Copy the windows: (windows, columns, length)."""
    if len(starts) * len(signals.features) * length > MOST_VALUES:
        raise DataError(
            f"{signals.where} gives {len(starts)} windows of {len(signals.features)} x {length} values, but the limit is {MOST_VALUES} values; "
            "raise data.windows.step, or use fewer rows",
            "the windows hold too many values; raise data.windows.step, or use fewer rows",
        )
    x = np.empty((len(starts), len(signals.features), length), dtype)
    for at, column in enumerate(signals.features.values()):
        x[:, at] = np.lib.stride_tricks.sliding_window_view(column.values[signals.series.rows].astype(dtype), length)[starts]
    return x


def _targets(signals: _Signals, starts: Array, ends: Array, how: Windowing) -> Labels | Array | None:
    """Give each window its most frequent class, its last value, or the values after it, which are NaN from its place in `ends` on."""
    if signals.label is None:
        return None
    values, last = signals.label.values[signals.series.rows], starts + how.length - 1
    if how.forecast:
        places = last[:, None] + np.arange(1, how.forecast + 1)
        future = np.where(places < ends[:, None], values[np.minimum(places, len(values) - 1)], np.nan)
        return future[:, 0] if how.forecast == 1 else future
    if signals.label.kind != "word":
        return values[last]
    words, codes = np.unique([*map(word, signals.label.words), ""], return_inverse=True)
    values = codes[values]
    changes = np.concatenate([[0], np.cumsum(np.diff(values) != 0)])
    chosen = values[last]
    for at in np.flatnonzero(changes[starts] != changes[last]).tolist():
        latest_first = values[starts[at] : last[at] + 1][::-1]
        chosen[at] = latest_first[np.bincount(latest_first)[latest_first].argmax()]
    present = np.unique(values)
    present = present[words[present] != ""] if (words[chosen] != "").all() else present
    return Labels(np.searchsorted(present, chosen).astype(np.int64), tuple(words[present].tolist()))


def _numbered(where: Path, given: list[Labels | Array | None], counts: list[int], how: Windowing) -> tuple[list[Array], int, tuple[str, ...]]:
    """As `numbered`, for any kind of targets. Without labels all windows have class 0."""
    if classes := [each for each in given if isinstance(each, Labels)]:
        return numbered(where, classes)
    return (
        [each if isinstance(each, np.ndarray) else np.zeros(count, np.int64) for each, count in zip(given, counts, strict=True)],
        how.forecast or 1,
        (),
    )


def _spans(series: Series, starts: Array, how: Windowing) -> Array:
    return np.stack([series.groups[starts], starts, starts + how.length + how.forecast], axis=1)
