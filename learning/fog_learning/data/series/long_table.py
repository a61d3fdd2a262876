"""Read the quantities of a long table, whose rows are (time, name, value).

A column of kind `word` holds text: its `values` are indices into its `words`, with -1 if missing. The names of the
quantities come from the rows, so an error quotes them as it quotes values. Its second argument is the message that a
node with private data reports instead of the first.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np

from fog_common.wire.data.recorded_tables import is_recorded_table, resolve_names
from fog_common.wire.data.windows import Windowing
from fog_learning.data.base import AmbiguousDataError, DataError, LoadOptions
from fog_learning.data.ids import DEFAULT_ID_COLUMN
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

Array = np.ndarray[Any, Any]

MAX_QUANTITIES: Final = 10_000


@dataclass(frozen=True, slots=True)
class LongLayout:
    """The columns of a long table, apart from its time, its group and its label."""

    quantity: tuple[str, ...]
    """The columns that name the quantity together."""
    value: str
    tags: tuple[str, ...] = ()
    """The other columns of text. They may tell several sensors with one name apart."""
    unused: tuple[str, ...] = ()
    """The other columns of numbers and times."""


@dataclass(frozen=True, slots=True)
class Readings:
    """The readings of one quantity. `column` has the value in each of the table's `rows`."""

    rows: Array
    column: Column


def find_long_layout(
    source: TableFiles, positions: Mapping[str, int], options: LoadOptions, windowing: Windowing
) -> LongLayout | None:
    """Return the layout of a long table, or None for a wide one. `positions` has the columns without another use."""
    if (
        options.features
        and set(options.features) <= set(positions)
        and not _has_recorded_value(source, positions, windowing)
    ):
        return None
    names = [
        name
        for name in positions
        if name not in options.ignore and name not in (options.label, windowing.label) and not _is_label(name)
    ]
    is_declared = bool(windowing.quantity) and {*windowing.quantity} <= {*positions}
    if windowing.quantity and not is_declared and not options.features:
        raise _no_column_error(source, "quantity", [name for name in windowing.quantity if name not in positions])
    if is_declared:
        names = [name for name in names if name not in windowing.quantity]
    value = windowing.value if windowing.value in positions else value_column(names)
    if is_declared and not value and len(names) == 1:
        (value,) = names
    if windowing.value not in ("", value) and not options.features:
        raise _no_column_error(source, "value", [windowing.value])
    if is_declared and not value:
        raise AmbiguousDataError(
            f"{source.files[0]}: the values may be in {format_column_names(names)}; set data.windows.value",
            "several columns may hold the values; set data.windows.value",
        )
    if not value:
        return None
    names = [name for name in names if name != value and name not in ("result", "table")]  # InfluxDB adds these two
    names = [name for name in names if name != options.id and name.lower() != DEFAULT_ID_COLUMN]
    samples = source.first_texts([positions[name] for name in names]) if names else []
    texts = [name for name, sample in zip(names, samples, strict=True) if _holds_text(sample)]
    # Resampling would average the readings of numbered sensors, so a column such as `sensor_id` need not be text.
    named_columns = quantity_columns(texts) or quantity_columns(names if windowing.resampled else ())
    has_other_measurements = any(
        name not in (*texts, *named_columns) and any(map(is_number, sample))
        for name, sample in zip(names, samples, strict=True)
    )
    if is_declared:
        quantity = windowing.quantity
    elif has_other_measurements and "entity_id" not in named_columns:  # Home Assistant adds a thermostat's attributes
        return None
    elif named_columns:
        quantity = (named_columns[0],)
    elif len(names) == len(texts) == 1 and value.casefold() != "state":  # a machine's state is no reading
        quantity = (texts[0],)
    else:
        return None
    tags = tuple(name for name in texts if name not in quantity)
    return LongLayout(quantity, value, tags, tuple(name for name in names if name not in (*texts, *quantity)))


def _has_recorded_value(source: TableFiles, positions: Mapping[str, int], windowing: Windowing) -> bool:
    """Whether `value` means a recorded quantity, and not the column with the readings of all of them."""
    was_trained_as_wide = windowing.period and not windowing.resampled
    if was_trained_as_wide or not is_recorded_table(source.names) or "quantity" not in positions:
        return False
    (names,) = source.first_texts([positions["quantity"]])
    return resolve_names(["value"], source.files)["value"] in names


def _is_label(name: str) -> bool:
    return name.lower() in LABEL_COLUMNS


def _holds_text(sample: Sequence[str]) -> bool:
    present = [text for text in set(sample) if not is_missing(text)]
    return not all(is_typed_value(text) or has_unit(text) for text in present)


def _no_column_error(source: TableFiles, key: str, names: Sequence[str]) -> DataError:
    return DataError(
        f"{source.files[0]} has no column {format_column_names(names)}, which data.windows.{key} names; found: "
        f"{format_column_names(source.names)}",
        f"the table lacks a column that data.windows.{key} names",
    )


def with_naming_tags(layout: LongLayout, columns: Mapping[str, Column]) -> LongLayout:
    """Add a column such as InfluxDB's `_measurement` to the name of the quantity, if that tells quantities apart."""
    for tag in quantity_columns(layout.tags):
        codes, _ = _joined_words([columns[name] for name in layout.quantity])
        if _varies_within(columns[tag].values, codes):
            other_tags = tuple(name for name in layout.tags if name != tag)
            layout = replace(layout, quantity=(*layout.quantity, tag), tags=other_tags)
    return layout


def rows_by_quantity(table: Table, columns: Sequence[Column]) -> dict[str, Array]:
    """Return the rows of each quantity. Its name is the words in `columns`, joined by dots."""
    codes, names = _joined_words(columns)
    if len(names) > MAX_QUANTITIES:
        raise DataError(
            f"{table.locate_row(0)}: the rows name {len(names)} quantities, but the limit is {MAX_QUANTITIES}; "
            "set data.windows.quantity to the column that says what was measured",
            "the rows name too many quantities; set data.windows.quantity to the column that says what was measured",
        )
    order = np.argsort(codes, kind="stable")
    rows = np.split(order, np.flatnonzero(np.diff(codes[order])) + 1)
    return {name: quantity_rows for name, quantity_rows in zip(names, rows, strict=True) if name}


def _joined_words(columns: Sequence[Column]) -> tuple[Array, list[str]]:
    """Return each row's index into the distinct combinations of the columns' words, and those combinations."""
    codes = np.zeros(len(columns[0].values), np.int64)
    for column in columns:
        combined = codes * (len(column.words) + 1) + column.values + 1
        _, first_rows, codes = np.unique(combined, return_index=True, return_inverse=True)
    names = [
        ".".join(column.words[column.values[row]] for column in columns if column.values[row] >= 0)
        for row in first_rows.tolist()
    ]
    return codes, names


def _varies_within(values: Array, keys: Array) -> bool:
    """Whether two rows with the same key have different words. A missing word differs from none."""
    present = values >= 0
    pairs = keys[present] * (int(values.max(initial=0)) + 1) + values[present]
    return len(np.unique(pairs)) > len(np.unique(keys[present]))


def without_bad_readings(values: Column, quality: Column) -> Column:
    """Make the values missing whose quality is `Bad`, `BadCommunicationError` or the like, as historians write it."""
    is_bad = np.array([*(word.lower().startswith("bad") for word in quality.words), False])[quality.values]
    return replace(values, values=np.where(is_bad, -1 if values.kind == "word" else np.nan, values.values))


def check_tags(
    location: object, tags: Mapping[str, Column], group: Column | None, readings: Collection[Readings]
) -> None:
    """Refuse a table in which a further column of text may tell several sensors of one quantity apart."""
    for name, tag in tags.items():
        for quantity in readings:
            groups = np.zeros(len(quantity.rows), np.int64) if group is None else group.values[quantity.rows]
            if _varies_within(tag.values[quantity.rows], groups.astype(np.int64)):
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
        if column.kind != "word":
            self._numbers = column.values
            self._is_text = np.zeros(table.rows, bool)
            return
        decimal = options.format.decimal or self._decimal_mark()
        parsed = [
            np.nan if is_missing(word) else BOOLEANS.get(word.lower(), parse_number(word, decimal))
            for word in column.words
        ]
        # The last entries are for the index -1 of a missing word.
        self._numbers = np.array([*parsed, np.nan], np.float64)[column.values]
        self._is_text = np.array([*(number is None for number in parsed), False])[column.values]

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
        return bool(np.count_nonzero(~np.isnan(self._numbers[rows])) > np.count_nonzero(self._is_text[rows]))

    def numbers(self, rows: Array) -> Readings:
        """Return the readings in these rows. Raise `DataError` if one is a word."""
        if self._is_text[rows].any():
            row = int(rows[self._is_text[rows].argmax()])
            remedy = "correct the row, list the value in data.format.missing, or put its quantity into data.ignore"
            raise DataError(
                f"{self._table.locate_row(row)}, column {self._name}: "
                f"{self._column.words[self._column.values[row]][:40]!r} is not a number; {remedy}",
                f"a reading is not a number; {remedy}",
            )
        return Readings(rows, Column("number", self._numbers[rows]))

    def words(self, rows: Array) -> Readings:
        """Return the readings in these rows as classes. The column must have been read as words."""
        return Readings(rows, replace(self._column, values=self._column.values[rows]))
