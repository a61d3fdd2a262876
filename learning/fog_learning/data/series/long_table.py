"""Read the quantities of a long table, whose rows are (time, name, value).

The names of the quantities come from the rows, so an error quotes them as it quotes values.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from fog_common.wire.data.readings import is_bad_mark
from fog_common.wire.data.recorded_tables import is_recorded_table, resolve_names
from fog_common.wire.data.windows import Windowing
from fog_learning.array_type import Array
from fog_learning.data.base import AmbiguousDataError, DataError, LoadOptions
from fog_learning.data.ids import DEFAULT_ID_COLUMN
from fog_learning.data.series.layout import LongLayout, joined, names_tags, split_by, varies_within
from fog_learning.data.series.quality import MAX_MARKS, names_quality, without
from fog_learning.data.tables.column_roles import LABEL_COLUMNS, format_column_names
from fog_learning.data.tables.long_layout import quantity_columns, value_column
from fog_learning.data.tables.reader import Column, Table, TableFiles
from fog_learning.data.tables.reader.field_values import (
    BOOLEANS,
    detect_decimal_marks,
    has_unit,
    is_missing,
    is_number,
    is_typed_value,
    parse_number,
)

MAX_QUANTITIES: Final = 10_000
_TYPED_VALUES: Final = re.compile(r"(?i)(int|float|double|bool|num)\w*value")


@dataclass(frozen=True, slots=True)
class LongColumns:
    """The columns of a long table, apart from its time, its group and its label."""

    quantity: tuple[str, ...]
    value: str
    tags: tuple[str, ...]
    """The other columns of text. They may tell several sensors with one name apart."""
    codes: tuple[str, ...]
    """The columns of few numbers, which may be a quality."""
    more_values: tuple[str, ...]
    """Ignition, for one, has a column for the readings of each type."""


@dataclass(frozen=True, slots=True)
class Readings:
    """The readings of one quantity. `column` has the value in each of the table's `rows`."""

    rows: Array
    column: Column

    def where(self, mask: Array) -> Readings:
        return Readings(self.rows[mask], replace(self.column, values=self.column.values[mask]))


def find_long_columns(
    source: TableFiles,
    positions: Mapping[str, int],
    options: LoadOptions,
    windowing: Windowing,
    by_shape: Callable[[list[str]], LongLayout | None],
) -> LongColumns | None:
    """Return the columns of a long table, or None for a wide one. `positions` has those without another use."""
    if (
        options.features
        and set(options.features) <= set(positions)
        and not _has_recorded_value(source, positions, windowing)
    ):
        return None
    taken = (*options.ignore, options.label, options.id)
    names = [name for name in positions if name not in taken and name.lower() not in LABEL_COLUMNS]
    samples = dict(zip(names, source.first_texts([positions[name] for name in names]) if names else [], strict=True))
    texts = [name for name in names if _holds_text(samples[name])]
    layout = _declared_layout(source, positions, names, options, windowing)
    if layout is None and (texts or any(map(names_tags, names))):
        layout = by_shape(names)
    if layout is None and len(names) == 2 and (value := value_column(names)):
        # Resampling would average the readings of numbered sensors. A machine's state is no reading.
        (name,) = {*names} - {value}
        is_name = value.casefold() != "state" if name in texts else windowing.resampled and names_tags(name)
        layout = LongLayout((name,), value) if is_name and name.lower() != DEFAULT_ID_COLUMN else None
    if layout is None:
        return None
    others = [name for name in names if name not in (*layout.quantity, layout.value, "result", "table")]  # InfluxDB's
    more_values = tuple(name for name in others if name not in texts and _TYPED_VALUES.fullmatch(name))
    tags = tuple(name for name in others if name in texts and name.lower() != DEFAULT_ID_COLUMN)
    codes = tuple(name for name in others if name not in (*texts, *more_values) and len({*samples[name]}) <= MAX_MARKS)
    return LongColumns(*layout, tags, codes, more_values)


def _declared_layout(
    source: TableFiles, positions: Mapping[str, int], names: list[str], options: LoadOptions, windowing: Windowing
) -> LongLayout | None:
    """Return the layout that the job or the model names. A model also takes tables with another."""
    for key, wanted in (("quantity", windowing.quantity), ("value", [windowing.value])):
        if not options.features and (absent := [name for name in wanted if name and name not in positions]):
            raise DataError(
                f"{source.files[0]} has no column {format_column_names(absent)}, which data.windows.{key} names; "
                f"found: {format_column_names(source.names)}",
                f"the table lacks a column that data.windows.{key} names",
            )
    if not windowing.quantity or not {*windowing.quantity} <= {*positions}:
        return None
    names = [name for name in names if name not in windowing.quantity]
    value = windowing.value if windowing.value in positions else value_column(names)
    if not value and len(names) != 1:
        raise AmbiguousDataError(
            f"{source.files[0]}: the values may be in {format_column_names(names)}; set data.windows.value",
            "several columns may hold the values; set data.windows.value",
        )
    return LongLayout(windowing.quantity, value or names[0])


def _has_recorded_value(source: TableFiles, positions: Mapping[str, int], windowing: Windowing) -> bool:
    """Whether `value` means a recorded quantity, and not the column with the readings of all of them."""
    was_trained_as_wide = windowing.period and not windowing.resampled
    if was_trained_as_wide or not is_recorded_table(source.names) or "quantity" not in positions:
        return False
    (names,) = source.first_texts([positions["quantity"]])
    return resolve_names(["value"], source.files)["value"] in names


def _holds_text(sample: Sequence[str]) -> bool:
    present = [text for text in set(sample) if not is_missing(text)]
    return not all(is_typed_value(text) or has_unit(text) for text in present)


def with_naming_tags(layout: LongColumns, columns: Mapping[str, Column]) -> LongColumns:
    """Add a column such as InfluxDB's `_measurement` to the name of the quantity, if that tells quantities apart."""
    for tag in quantity_columns(layout.tags):
        if _differs_within(columns[tag], joined(columns[name].values for name in layout.quantity)):
            other_tags = tuple(name for name in layout.tags if name != tag)
            layout = replace(layout, quantity=(*layout.quantity, tag), tags=other_tags)
    return layout


def rows_by_quantity(table: Table, columns: Sequence[Column]) -> dict[str, Array]:
    """Return the rows of each quantity. Its name is the words in `columns`, joined by dots."""
    codes = columns[0].values if len(columns) == 1 else joined(column.values for column in columns)
    found = split_by(np.arange(table.rows), codes)
    if len(found) > MAX_QUANTITIES:
        raise DataError(
            f"{table.locate_row(0)}: the rows name {len(found)} quantities, but the limit is {MAX_QUANTITIES}; "
            "set data.windows.quantity to the column that says what was measured",
            "the rows name too many quantities; set data.windows.quantity to the column that says what was measured",
        )
    names = (
        ".".join(each.words[each.values[rows[0]]] for each in columns if each.values[rows[0]] >= 0) for rows in found
    )
    return {name: rows for name, rows in zip(names, found, strict=True) if name}


def without_service_rows(rows_by_name: Mapping[str, Array], values: Array, times: Array) -> dict[str, Array]:
    """Leave out the remarks of the logger, such as `$RT_OFF$`, which turn up now and then with always the same value."""
    busiest = max(map(len, rows_by_name.values()), default=0)
    start, end = np.nanmin(times), np.nanmax(times)

    def is_remark(rows: Array) -> bool:
        is_late = not (times[rows] <= start + 0.01 * (end - start)).any()
        return 100 * len(rows) <= busiest and is_late and len(np.unique(values[rows])) == 1

    return {name: rows for name, rows in rows_by_name.items() if not (name[0] == name[-1] == "$" or is_remark(rows))}


def by_machine(
    rows_by_tag: Mapping[str, Array], tags: Mapping[str, tuple[str, str]], rows: int
) -> tuple[dict[str, Array], Column]:
    """Return the rows of each quantity and the machine of each row, given the machine and the quantity of each tag."""
    machines, codes, found = dict[str, int](), np.full(rows, -1, np.int32), dict[str, list[Array]]()
    for tag, (machine, quantity) in tags.items():
        codes[rows_by_tag[tag]] = machines.setdefault(machine, len(machines))
        found.setdefault(quantity, []).append(rows_by_tag[tag])
    return {name: np.sort(np.concatenate(each)) for name, each in found.items()}, Column("word", codes, (*machines,))


class MachineStack:
    """Puts the machines of a wide table one beneath the other, given the machine and the quantity of each column."""

    def __init__(self, tags: Mapping[str, tuple[str, str]], table: Table) -> None:
        self._tags, self._table = {pair: tag for tag, pair in tags.items()}, table
        machines, self.quantities = (tuple(dict.fromkeys(names)) for names in zip(*tags.values(), strict=True))
        self.group = Column("word", np.arange(len(machines)).repeat(table.rows), machines)

    def repeated(self, column: Column) -> Column:
        return replace(column, values=np.resize(column.values, len(self.group.values)))

    def columns(self, by_name: Mapping[str, Column]) -> dict[str, Column]:
        stacked = {name: self.repeated(column) for name, column in by_name.items() if name not in self._tags.values()}
        absent = Column("number", np.full(self._table.rows, np.nan))
        for quantity in self.quantities:
            parts = (by_name.get(self._tags.get((machine, quantity), ""), absent) for machine in self.group.words)
            stacked[quantity] = Column("number", np.concatenate([part.values for part in parts]))
        return stacked

    def table(self, columns: Mapping[str, Column]) -> Table:
        rows, locate_row = self._table.rows, self._table.locate_row
        return Table(len(self.group.values), dict(enumerate(columns.values())), lambda row: locate_row(row % rows))


def _differs_within(words: Column, keys: Array) -> bool:
    """Whether two rows with the same key have different words. A missing word differs from none."""
    return varies_within(words.values[~words.missing], keys[~words.missing])


def check_tags(
    location: object, tags: Mapping[str, Column], group: Column | None, readings: Collection[Readings]
) -> None:
    """Refuse a table in which a further column of text may tell several sensors of one quantity apart."""
    for name, tag in tags.items():
        if names_quality(name) or tag.missing.mean() > 0.9:  # only a remark on some readings
            continue
        for quantity in readings:
            groups = np.zeros(len(quantity.rows)) if group is None else group.values[quantity.rows]
            if _differs_within(replace(tag, values=tag.values[quantity.rows]), groups):
                remedy = (
                    "name it in data.windows.group if it tells machines apart, list it in data.windows.quantity "
                    "if it belongs to the name, or leave it out with data.ignore"
                )
                raise AmbiguousDataError(
                    f"{location}: column {name} differs between the readings of one quantity; {remedy}",
                    f"column {name} differs between the readings of one quantity; {remedy}",
                )


class MixedValues:
    """A long table's column of values, in which some quantities may have numbers and others words."""

    def __init__(self, table: Table, name: str, column: Column, options: LoadOptions) -> None:
        self._table = table
        self._name = name
        self._column = column
        self.is_bad = np.zeros(table.rows, bool)
        if column.kind != "word":
            self.numbers = column.values
            self._is_text = np.zeros(table.rows, bool)
            return
        decimal = options.format.decimal or self._decimal_mark()
        parsed = [
            np.nan if is_missing(word) else BOOLEANS.get(word.lower(), parse_number(word, decimal))
            for word in column.words
        ]
        # PI writes why a reading is bad in its place.
        is_bad = [
            number is None and is_bad_mark("value", word) for word, number in zip(column.words, parsed, strict=True)
        ]
        # The last entries are for the index -1 of a missing word.
        self.numbers = np.array([*parsed, np.nan], np.float64)[column.values]
        self.is_bad = np.array([*is_bad, False])[column.values]
        self._is_text = np.array([*(number is None for number in parsed), False])[column.values] & ~self.is_bad

    def leave_out(self, is_bad: Array) -> None:
        self.is_bad |= is_bad
        self._is_text &= ~is_bad
        self._column = without(self._column, is_bad)
        self.numbers = np.where(is_bad, np.nan, self.numbers)

    def _decimal_mark(self) -> str:
        marks = detect_decimal_marks(self._column.words)
        if not marks and any("," in word and is_number(word) for word in self._column.words):
            raise AmbiguousDataError(
                f"{self._table.locate_row(0)}, column {self._name}: the decimal mark is unclear; "
                "set data.format.decimal to '.' or ','",
                "the decimal mark is unclear; set data.format.decimal to '.' or ','",
            )
        return "," if marks == {","} else "."

    def are_numbers(self, rows: Array) -> bool:
        """Whether these rows hold more numbers and booleans than words."""
        return bool(np.count_nonzero(~np.isnan(self.numbers[rows])) > np.count_nonzero(self._is_text[rows]))

    def readings(self, rows: Array) -> Readings:
        """Return the readings in these rows. Raise `DataError` if one is a word."""
        if self._is_text[rows].any():
            row = int(rows[self._is_text[rows].argmax()])
            remedy = "correct the row, list the value in data.format.missing, or put its quantity into data.ignore"
            raise DataError(
                f"{self._table.locate_row(row)}, column {self._name}: "
                f"{self._column.words[self._column.values[row]][:40]!r} is not a number; {remedy}",
                f"a reading is not a number; {remedy}",
            )
        return Readings(rows, Column("number", self.numbers[rows]))

    def words(self, rows: Array) -> Readings:
        """Return the readings in these rows as classes. The column must have been read as words."""
        return Readings(rows, replace(self._column, values=self._column.values[rows]))
