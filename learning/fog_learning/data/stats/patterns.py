"""Finds the role of each column of a table, and the columns that give the label away."""

from __future__ import annotations

import re
from typing import Final

import numpy as np
from msgspec.structs import replace

from fog_common.wire.data.data_stats import MIN_REPORTED_COUNT
from fog_common.wire.data.name_words import names_time, split_words
from fog_common.wire.data.table_patterns import ColumnRole, TablePatterns
from fog_learning.array_type import Array
from fog_learning.data.stats.series_pattern import find_series
from fog_learning.data.stats.source import DatasetColumns
from fog_learning.data.tables.column_roles import LABEL_COLUMNS
from fog_learning.data.tables.counters import find_counters, sinks
from fog_learning.data.tables.reader import Column

SAMPLE_ROWS: Final = 20_000
MAX_NUMBERED_CATEGORIES: Final = 20
MAX_WORDS: Final = 200
"""A column with more different words names its rows or is free text, unless it is the label."""
MIN_ROWS_PER_CATEGORY: Final = 3
MAX_WITHHELD_STEADY_ROWS: Final = 64
MIN_AGREEMENT: Final = 0.99
MIN_CORRELATION: Final = 0.9999
_IDENTIFIER_NAME: Final = re.compile(
    r"(.* )?(id|uuid|guid|serial)|(.* )?(serial|batch|lot|order|part|ticket) (no|nr|num|number)"
    r"|batch|lot|index|filename|person|subject|patient|participant"
)


def find_patterns(source: DatasetColumns, withhold_classes: bool = False) -> TablePatterns:
    """Describe how a table is built. The caller has checked that it has enough rows to be described."""
    numbers = {name: column.values for name, column in source.columns.items() if column.kind == "number"}
    counters = set(find_counters({name: values for name, values in numbers.items() if name != source.label}))
    if times := [column.values for column in source.columns.values() if column.kind == "time"]:
        counters = {name for name in counters if not sinks(numbers[name], times[0])}
    roles = {
        name: _label_role(name, column) if name == source.label else _role(name, column, name in counters)
        for name, column in source.columns.items()
    }
    series = find_series(source, roles)
    if series is not None and withhold_classes:  # where each class is one run, its length would hint at the count
        series = replace(series, steady_rows=min(series.steady_rows, MAX_WITHHELD_STEADY_ROWS), counters=())
    return TablePatterns(roles=roles, leaks=_find_leaks(source, roles), series=series)


def _sample(values: Array) -> Array:
    """Return rows from the whole table. They are drawn at random, since a fixed stride could meet only one machine."""
    if len(values) <= SAMPLE_ROWS:
        return values
    return np.asarray(values[np.random.default_rng(0).integers(len(values), size=SAMPLE_ROWS)])


def _role(name: str, column: Column, is_counter: bool) -> ColumnRole:
    values = _sample(column.values[~column.missing])
    if column.missing.mean() > 0.5 or len(values) < MIN_REPORTED_COUNT:
        return "empty"
    if column.kind == "time":
        return "time"
    if (column.values[~column.missing] == values[0]).all():
        return "constant"
    distinct = np.unique(values)
    words = split_words(name)
    if column.kind == "number" and names_time(words) and (is_counter or _mostly_rises(column.values)):
        return "time"
    is_whole = bool((np.floor(distinct) == distinct).all())
    if is_counter or (is_whole and _IDENTIFIER_NAME.fullmatch(words)):
        return "identifier"
    repeats = len(values) >= MIN_ROWS_PER_CATEGORY * len(distinct)
    if column.kind == "word":
        return "category" if repeats and len(distinct) <= MAX_WORDS else "identifier"
    return "category" if is_whole and repeats and len(distinct) <= MAX_NUMBERED_CATEGORIES else "measurement"


def _mostly_rises(values: Array) -> bool:
    return bool((values[1:] >= values[:-1]).mean() > 0.9)


def _label_role(name: str, column: Column) -> ColumnRole:
    """Return `category` for classes, and `measurement` for a number to predict."""
    values = _sample(column.values[~column.missing])
    if len(values) < MIN_REPORTED_COUNT:
        return "empty"
    if column.kind == "time":
        return "time"
    distinct = np.unique(values)
    repeats = len(values) >= MIN_ROWS_PER_CATEGORY * len(distinct)
    if column.kind != "number":
        return "category" if repeats else "identifier"
    is_named_class = name.lower() in LABEL_COLUMNS[:2]
    is_few = len(distinct) <= (MAX_WORDS if is_named_class else MAX_NUMBERED_CATEGORIES)
    return "category" if (np.floor(distinct) == distinct).all() and repeats and is_few else "measurement"


def _find_leaks(source: DatasetColumns, roles: dict[str, ColumnRole]) -> tuple[str, ...] | None:
    label = source.columns.get(source.label)
    if label is None or len(np.unique(_sample(label.values[~label.missing]))) < 2:
        return None
    leaks = []
    for name, column in source.columns.items():
        is_present = ~(label.missing | column.missing)
        if name == source.label or is_present.sum() < MIN_REPORTED_COUNT:
            continue
        values, targets = _sample(column.values[is_present]), _sample(label.values[is_present])
        if roles[source.label] == roles[name] == "category":
            # A word such as the kind of defect may be finer than the label. A number that is finer is a measurement.
            is_leak = _determines(values, targets) and (column.kind == "word" or _determines(targets, values))
        elif roles[source.label] == roles[name] == "measurement":
            with np.errstate(all="ignore"):
                is_leak = bool(abs(np.corrcoef(values, targets)[0, 1]) > MIN_CORRELATION)
        else:
            is_leak = False
        if is_leak:
            leaks.append(name)
    return tuple(leaks)


def _determines(causes: Array, effects: Array) -> bool:
    """Whether knowing the one category removes nearly all mistakes of always guessing the commonest other one."""
    _, cause_numbers = np.unique(causes, return_inverse=True)
    _, effect_numbers, effect_counts = np.unique(effects, return_inverse=True, return_counts=True)
    counts = np.zeros((cause_numbers.max() + 1, len(effect_counts)), np.int64)
    np.add.at(counts, (cause_numbers, effect_numbers), 1)
    mistakes = len(effects) - counts.max(1).sum()
    return len(effect_counts) > 1 and bool(mistakes <= (1 - MIN_AGREEMENT) * (len(effects) - effect_counts.max()))
