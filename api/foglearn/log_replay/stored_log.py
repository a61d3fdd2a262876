"""Reads a log into a temporary file, from which each of its series comes back in parts."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

import msgspec
import numpy as np

from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.name_words import faulty_values, is_fault_mark, split_words
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.data import DataError, LoadOptions
from fog_learning.data.labels import natural_sort_key
from fog_learning.data.series.columns import SeriesColumns, open_series, read_open_series
from fog_learning.data.series.findings import summarise_windows
from fog_learning.data.series.machines import GroupRows, rows_by_group
from fog_learning.data.series.time_slices import Shelf, time_slices
from fog_learning.data.tables.column_roles import LABEL_COLUMNS
from fog_learning.data.tables.fault_marks import read_marks
from fog_learning.data.tables.reader import Column, TableFiles
from fog_learning.job.table_format import TableFormat
from foglearn.long_work import long_work

_PLACE: Final = re.compile(r".*?, (line|row) \d+")
_COUNT: Final = re.compile(r"\d+(?= of \d+ rows| readings of)")
"""In the notes on rows and readings that repeat."""


@dataclass
class StoredSeries:
    group: str
    machine: str
    has_column: Array
    run_lengths: Counter[int] = field(default_factory=Counter)
    parts: list[Callable[[], tuple[GroupRows, Column | None]]] = field(default_factory=list)

    @property
    def rows(self) -> int:
        return self.run_lengths.total()


class StoredLog:
    """Knows what only all rows together settle: which quantities a series has, and which marks mean a fault."""

    def __init__(self, slices: Iterable[tuple[SeriesColumns, Iterable[GroupRows]]], shelf: Shelf) -> None:
        series: dict[str, StoredSeries] = {}
        groups: dict[str, None] = {}
        notes: dict[str, list[str]] = {}
        marks, rows = Counter[str](), []
        self.has_marks = True
        for columns, added in slices:
            rows.append(columns.rows)
            self.has_marks &= bool(columns.label)  # any slice may show that they are a quality instead
            groups |= dict.fromkeys(columns.group.words if columns.group else ())
            for note in columns.notes:
                notes.setdefault(re.sub(r"\d+", "", _PLACE.sub("", note)), []).append(note)
            for found in added:
                has_column = ~np.isnan(found.values).all(0)
                each = series.setdefault(found.group, StoredSeries(found.group, found.machine, has_column))
                each.has_column |= has_column
                runs, lengths = np.unique(found.runs, return_counts=True)
                each.run_lengths.update(dict(zip(runs.tolist(), lengths.tolist(), strict=True)))
                label = columns.label and replace(columns.label, values=columns.label.values[found.rows])
                each.parts.append(shelf.put((found, label)))
                if label:
                    codes, counts = np.unique(label.values, return_counts=True)
                    marks.update(dict(zip(np.array([*label.words, ""])[codes].tolist(), counts.tolist(), strict=True)))
        self.series = [series[group] for group in sorted(series, key=natural_sort_key)]
        self.location, self.windowing, self.time = columns.location, columns.windowing, columns.time
        self._columns = replace(columns, rows=sum(rows))
        self.notes = [note for alike in notes.values() for note in (_merged(alike, sum(rows)) if rows[1:] else alike)]
        self._groups = tuple(groups)
        name = self.windowing.label
        self.fault_marks = faulty_values("fault" if name.lower() in LABEL_COLUMNS[:2] else name, marks, False)

    def parts(self, series: StoredSeries) -> Iterator[tuple[GroupRows, Array | None]]:
        """Yield the rows in order, each time with the mask of the marked faults."""
        for load in series.parts:
            found, label = load()
            if label and self.has_marks:
                yield found, np.array([word in self.fault_marks for word in (*label.words, "")])[label.values]
            else:
                yield found, None

    def summary(self, windows: int) -> str:
        """Raises DataError if there is no window."""
        codes = {group: code for code, group in enumerate(self._groups)}
        lengths = np.array([length for each in self.series for length in each.run_lengths.values()], int)
        groups = np.array([codes.get(each.group, 0) for each in self.series for _ in each.run_lengths], int)
        columns, firsts = self._columns, np.arange(len(lengths))  # the first row of each run stands for it
        series = replace(columns.series, rows=firsts, groups=groups, runs=np.stack([firsts, firsts + lengths], 1))
        group = columns.group and Column("word", groups, self._groups)
        return summarise_windows(replace(columns, series=series, group=group), windows, self.windowing.length)


def store_log(files: Sequence[Path], signature: Signature, format: TableFormat, shelf: Shelf) -> StoredLog:
    """The column that marks faults, if there is one, is read as the label."""
    assert signature.windows
    conventions = signature.conventions or TableConventions()
    options = LoadOptions(features=signature.features, format=format, conventions=conventions, labelled=False)
    source = open_series(files, options, signature.windows)
    is_large = source.is_large()
    mark = next(_mark_columns(source, options, signature.windows, is_large), "")
    options, windowing = replace(options, labelled=bool(mark)), msgspec.structs.replace(signature.windows, label=mark)
    if is_large:
        try:
            with long_work("reading", "samples") as report:
                return StoredLog(time_slices(source, options, windowing, report), shelf)
        except DataError:  # the whole log may settle it, and otherwise its error is the one to show
            pass
    columns = read_open_series(source, options, windowing, "prediction", keeps_missing=True)
    return StoredLog([(columns, rows_by_group(columns, signature.features))], shelf)


def _mark_columns(source: TableFiles, options: LoadOptions, windowing: Windowing, is_large: bool) -> Iterator[str]:
    used = (*options.features, windowing.time, windowing.group, *windowing.quantity)
    others = [name for name in source.names if name not in used]
    yield from (name for name in others if is_fault_mark(split_words(name)))
    yield from (name for name in others if name.lower() in LABEL_COLUMNS[:2])
    for part in source.parts() if is_large and others else [source]:
        marks = read_marks(part, options, used)
        if not marks:
            return
        yield from (name for name, mask in marks.items() if mask.any())


def _merged(notes: list[str], rows: int) -> list[str]:
    """Take the notes of slices that differ only in their place or their digits."""
    if counts := [int(count) for note in notes for count in _COUNT.findall(note)]:
        return [re.sub(r"(?<= of )\d+(?= rows)", str(rows), _COUNT.sub(str(sum(counts)), notes[0]))]
    return notes[:1] if _PLACE.match(notes[0]) else [*dict.fromkeys(notes)]
