"""Tells from its shape how a log is laid out. The names of its columns only break ties.

A long table has a row for each reading. A few names take turns in one column, and the level of another column depends
on the name. All else is bookkeeping: a quality, a unit, an id, or the time once more. A wide table has a column for
each quantity instead.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np

from fog_common.wire.data.inputs import ColumnKind
from fog_common.wire.data.name_words import may_mark_faults, names_series, split_words, suggests_measurement
from fog_learning.array_type import Array
from fog_learning.data.base import DataError
from fog_learning.data.series.column_matching import are_numbered, split_tags
from fog_learning.data.series.quality import MAX_MARKS, bad_readings, names_quality
from fog_learning.data.tables.long_layout import quantity_columns, value_column
from fog_learning.data.tables.reader import Column, Table, TableFiles
from fog_learning.data.tables.reader.field_values import BOOLEANS, detect_decimal_marks, parse_number

MAX_REPEATED_SHARE: Final = 0.05
_MAX_COLUMNS: Final = 32
_EXAMINED_RUNS, _RUN_ROWS = 20, 1000
_TAG_NAME: Final = re.compile(r"\b(tag|var|point|node ?id|signal|kanal|mess(stelle|punkt|gr))")
_PLACE_NAME: Final = re.compile(r"room|raum|site|location|(stand)?ort|zone|lini?e|anlage|maschine|building|floor|city")
_VALUE_NAME: Final = re.compile(r"(value|val|wert)$")
_BOOKKEEPING_NAME: Final = re.compile(r"milli.*|ms|msec|table")
"""FactoryTalk keeps the milliseconds apart, and InfluxDB numbers its series as tables."""


class LongLayout(NamedTuple):
    quantity: tuple[str, ...]
    """The columns that name the quantity together."""
    value: str


def find_layout(columns: Mapping[str, Column], times: Array, groups: Array | None = None) -> LongLayout | None:
    """Return the layout of a long table, or None for a wide one. `columns` are those without another use."""
    if len(columns) > _MAX_COLUMNS:
        return None
    stride = max(_RUN_ROWS, len(times) // _EXAMINED_RUNS)
    rows = np.sort(np.argsort(times, kind="stable")[np.arange(len(times)) % stride < _RUN_ROWS])
    times, groups = times[rows], np.zeros(len(rows)) if groups is None else groups[rows]
    columns = {name: replace(each, values=each.values[rows]) for name, each in columns.items() if each.kind != "time"}
    columns = {name: each for name, each in columns.items() if not each.missing.all()}
    codes = {name: np.unique(each.values, return_inverse=True)[1] for name, each in columns.items()}
    sizes = {name: int(each.max()) + 1 for name, each in codes.items()}
    named, named_value = quantity_columns(columns), value_column(columns)
    numbers = {name: found for name, each in columns.items() if (found := as_numbers(each)) is not None}
    if named[:1] == ["entity_id"] and named_value:  # Home Assistant adds a thermostat's attributes
        return LongLayout(("entity_id",), named_value)
    keys = [name for name in columns if name not in numbers or (names_tags(name) and _is_whole(numbers[name]))]
    keys = [name for name in keys if name in named or 2 * sizes[name] <= len(times)]
    # A unit or a description goes with the tag, so the likeliest tag is tried first.
    keys.sort(
        key=lambda name: (_rank(name, named), name in numbers, " " in "".join(columns[name].words[:9]), -sizes[name])
    )
    for name in keys:
        others = [other for other in columns if other != name and varies_within(codes[other], codes[name])]
        readings = [other for other in others if other in numbers and not _is_bookkeeping(other, numbers[other], times)]
        value = max(readings, key=sizes.__getitem__, default=named_value)
        if named_value in readings and sizes[value] <= MAX_MARKS and named_value.lower() != "state":
            value = named_value
        if value in ("", name) or any(_measures_more(numbers[other], numbers[value]) for other in readings):
            continue
        if name in named and name not in numbers and value == named_value:
            return LongLayout((name,), value)
        if value not in numbers or names_series(split_words(name)) or may_mark_faults(split_words(name)):
            continue
        marks = [other for other in others if bad_readings(other, columns[other], numbers[value], codes[name]).any()]
        machines = [other for other in others if other in readings or (other in keys and other not in numbers)]
        machines = [other for other in machines if other not in (value, *marks)]
        series = joined([groups, *(codes[other] for other in machines)])
        has_further_quantity = any(
            len(_own_readings(numbers[other], numbers[value])) for other in {*machines} & {*readings}
        )
        if has_further_quantity and not names_tags(name) and not has_repeats(times, joined([groups, codes[name]])):
            continue
        tags = columns[name].words or [str(each) for each in range(sizes[name])]
        has_marks = bool(marks) or any(map(names_quality, columns))
        if _take_turns(codes[name], series, times) and _are_quantities(
            name, value, tags, _levels_differ(numbers[value], codes[name]), has_marks
        ):
            return LongLayout((name,), value)
    return None


def _rank(name: str, named: Sequence[str]) -> int:
    return named.index(name) if name in named else len(named) + (not names_tags(name))


def names_tags(name: str) -> bool:
    return bool(quantity_columns([name]) or _TAG_NAME.search(split_words(name)))


def _is_whole(values: Array) -> bool:
    return not (np.floor(values) < values).any()


def _is_bookkeeping(name: str, values: Array, times: Array) -> bool:
    """Whether numbers are a quality, count the rows, or give the time once more."""
    if value_column([name]):
        return False
    rises = (np.diff(values) > 0).all() or (np.diff(values[np.lexsort((values, times))]) >= 0).all()
    return bool(rises or names_quality(name) or _BOOKKEEPING_NAME.fullmatch(split_words(name)))


def _own_readings(other: Array, values: Array) -> Array:
    """Some historians copy the values into another column, or keep whole ones apart."""
    return np.asarray(other[abs(other - values) > 1e-4 * abs(values)])


def _measures_more(other: Array, values: Array) -> bool:
    """Whether a column has readings of its own that are too fine for codes or the numbers of machines."""
    own = _own_readings(other, values)
    return not _is_whole(own) or len(np.unique(own)) > MAX_MARKS


def _take_turns(names: Array, series: Array, times: Array) -> bool:
    """Whether the names go on side by side. The states or labels of one series follow each other instead."""
    if has_repeats(times, series):
        return not has_repeats(times, joined([series, names]))
    if changes_as_time_returns(names, times):  # sorted by name
        return True
    order = np.lexsort((times, series))
    runs = np.diff(np.flatnonzero(np.diff(names[order], prepend=-1, append=-1)))
    steps = np.diff(times[order])
    is_one_series = (abs(steps - np.median(steps)) <= 0.25 * np.median(steps)).mean() > 0.9
    return bool(runs.mean() < 1.05 if is_one_series else len(runs) > MAX_MARKS and np.quantile(runs, 0.4) <= 2)


def _levels_differ(values: Array, names: Array) -> bool:
    """Whether the readings of the names lie apart, and are of different sizes."""
    is_present = np.nan_to_num(values) != 0
    found = [each for each in split_by(values[is_present], names[is_present]) if len(each) > 1]
    if len(found) < 2:
        return False
    low, level, high = np.array([np.quantile(each, (0.25, 0.5, 0.75)) for each in found]).T
    spread = high - low
    size = abs(level) + spread
    is_unlike = size.max() > 1.5 * size.min() or spread.max() > 2.5 * spread.min()
    return bool(is_unlike and np.ptp(level) > 3 * np.median(spread))


def _are_quantities(name: str, value: str, tags: Collection[str], levels_differ: bool, has_marks: bool) -> bool:
    """Whether the names are different quantities, rather than machines with the same one."""
    if suggests_measurement(split_words(value)) or _PLACE_NAME.fullmatch(split_words(name)):
        return False
    is_tag = names_tags(name)
    is_value = bool(value_column([value]) or _VALUE_NAME.search(split_words(value)))
    if are_numbered(tags):
        return is_tag and (levels_differ or has_marks)
    measured = sum(suggests_measurement(split_words(tag)) for tag in tags)
    return levels_differ or 2 * measured > len(tags) or bool(split_tags(tags)) or (is_tag and (is_value or has_marks))


def as_numbers(column: Column) -> Array | None:
    """Return a column's numbers, or None if it holds words. In a long table, some quantities may have words."""
    if column.kind != "word":
        return column.values
    decimal = "," if detect_decimal_marks(column.words) == {","} else "."
    numbers = [BOOLEANS.get(word.lower(), parse_number(word, decimal)) for word in column.words]
    # The last entry is for the index -1 of a missing word.
    return None if 2 * numbers.count(None) >= len(numbers) else np.array([*numbers, None], np.float64)[column.values]


def joined(keys: Iterable[Array]) -> Array:
    """Number the distinct combinations of these keys, in their order."""
    codes = np.zeros(1, np.int64)
    for key in keys:
        distinct, index = np.unique(key, return_inverse=True)
        codes = np.unique(codes * len(distinct) + index, return_inverse=True)[1]
    return codes


def split_by(values: Array, keys: Array) -> list[Array]:
    """Return the values of each key that occurs, in the order of the keys."""
    order = np.argsort(keys, kind="stable")
    return np.split(values[order], np.flatnonzero(np.diff(keys[order])) + 1)


def varies_within(values: Array, keys: Array) -> bool:
    return bool(len(keys)) and joined([keys, values]).max() > joined([keys]).max()


def has_repeats(times: Array, series: Array) -> bool:
    """Whether more than a few rows of one series have the same time."""
    order = np.lexsort((times, series))
    return bool(((np.diff(times[order]) == 0) & (np.diff(series[order]) == 0)).mean() > MAX_REPEATED_SHARE)


def changes_as_time_returns(values: Array, times: Array) -> bool:
    changes = np.diff(values) != 0
    return bool(changes.any() and (np.diff(times)[changes] < 0).all())


def is_written_on_change(column: Column, series: Array) -> bool:
    """Whether the cells of a wide table are so often empty between readings that they stand for the last one."""
    if column.kind not in ("number", "boolean") or column.missing.mean() < 0.2:
        return False
    is_present = ~column.missing[np.argsort(series, kind="stable")]
    pauses = np.count_nonzero(is_present[:-1] & ~is_present[1:])
    return bool(pauses > max(8, 0.2 * is_present.sum()) and np.nanmin(column.values) < np.nanmax(column.values))


def read_any_layout(source: TableFiles, positions: Mapping[str, int]) -> Table:
    """Read these columns, each as the kind that it holds. Only the values of a long table may mix numbers and words."""
    kinds: dict[int, ColumnKind | None] = dict.fromkeys(positions.values())
    try:
        return source.read(kinds)
    except DataError:
        for name in positions if len(positions) <= _MAX_COLUMNS else ():
            with suppress(DataError):
                table = source.read(kinds | {positions[name]: "word"})
                columns = {other: table.columns[position] for other, position in positions.items()}
                times = [each.values for each in columns.values() if each.kind == "time"]
                layout = find_layout(columns, np.sum(times, 0) if times else np.arange(table.rows))
                if layout and layout.value == name:
                    return table
        raise
