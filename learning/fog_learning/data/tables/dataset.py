"""Loads a data set from tables, such as CSV or Parquet files.

`find_table_files` finds the files of each part (training and test), `select_columns` decides by name what each column
is for, `read_selected_columns` reads them, and `to_labelled_rows` turns them into rows. Words and times stay "raw" in
these, and are encoded once all nodes have agreed on a vocabulary.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np
from msgspec.structs import replace as replace_in_struct

from fog_common.disclosure import Problem, problem_of, wrap_problem
from fog_common.wire.data.conventions import TableConventions, common_conventions
from fog_common.wire.data.inputs import ColumnKind, InputColumn
from fog_common.wire.data.name_words import names_time, split_words
from fog_learning.array_type import Array
from fog_learning.data.arrays import FLOAT32_MAX, float32_problem, smallest_float_dtype
from fog_learning.data.base import AmbiguousDataError, DataError, Dataset, LoadOptions
from fog_learning.data.ids import try_parse_ids
from fog_learning.data.labels import Labels, merged_labels_note, normalise_label
from fog_learning.data.tables.column_roles import (
    ColumnSelection,
    format_column_names,
    named_column_positions,
    select_all_columns,
    select_columns,
    usual_label_position,
)
from fog_learning.data.tables.counters import counting_features, oldest_first
from fog_learning.data.tables.error_codes import error_code_notes, find_error_codes
from fog_learning.data.tables.fault_marks import merge_marks, read_marks
from fog_learning.data.tables.files import find_table_files
from fog_learning.data.tables.long_layout import quantity_columns, value_column
from fog_learning.data.tables.reader import Column, Table, TableFiles, open_table
from fog_learning.data.tables.reader.field_values import MISSING_MARKERS
from fog_learning.data.train_test import LabelledRows, assemble_dataset
from fog_learning.job.table_format import TableFormat


def check_no_missing(table: Table, position: int, name: str) -> None:
    """Raise `AmbiguousDataError` with the line of the column's first missing value, if it has one."""
    missing = table.columns[position].missing
    if missing.any():
        remedies = (
            "drop (nothing can stand in for a time)"
            if table.columns[position].kind == "time"
            else "drop, mean or a number"
        )
        raise AmbiguousDataError(
            f"{table.locate_row(int(missing.argmax()))}, column {name}: the value is missing; "
            f"correct or remove the row, set data.missing to {remedies}, or leave the column out with data.ignore",
            f"in column {name}, a value is missing; correct or remove the row, set data.missing, "
            "or leave the column out with data.ignore",
        )


def drop_incomplete_rows(file: object, table: Table, positions: Collection[int]) -> Table:
    """Drop the rows that lack a value in one of these columns, and tell the user. Raise `DataError` if none is left."""
    incomplete = np.logical_or.reduce([table.columns[position].missing for position in positions])
    if not incomplete.any():
        return table
    if incomplete.all():
        raise DataError(
            f"{file}: every row lacks a value, so data.missing: drop leaves none; "
            "leave empty columns out with data.ignore",
            "every row lacks a value, so data.missing: drop leaves none; leave empty columns out with data.ignore",
        )
    note = (
        f"{incomplete.sum()} of {table.rows} rows lack a value and are dropped (data.missing); "
        f"the first is {table.locate_row(int(incomplete.argmax()))}"
    )
    return _without_rows(table, incomplete, [note])


def _without_rows(table: Table, mask: Array, notes: Sequence[str]) -> Table:
    if not notes:
        return table
    kept_rows, locate_row = np.flatnonzero(~mask), table.locate_row
    columns = {position: replace(column, values=column.values[kept_rows]) for position, column in table.columns.items()}
    return Table(len(kept_rows), columns, lambda row: locate_row(int(kept_rows[row])), (*notes, *table.notes))


def _without_error_codes(source: TableFiles, table: Table, selection: ColumnSelection) -> Table:
    """Drop the rows with an error code. If that would cost over a fifth of them, a feature gets its median instead."""
    label = None if selection.label is None else source.names[selection.label]
    positions = selection.features | ({} if label is None or selection.label is None else {label: selection.label})
    columns = {name: table.columns[position] for name, position in positions.items()}
    masks = find_error_codes(columns, label)
    notes = error_code_notes(source.files[0], columns, masks)
    is_dropped = np.logical_or.reduce([np.zeros(table.rows, bool), *masks.values()])
    if is_dropped.mean() > 0.2:
        is_dropped = masks.get(label or "", np.zeros(table.rows, bool))
        for name, mask in masks.items():
            values = columns[name].values
            table.columns[positions[name]] = Column("number", np.where(mask, np.nanmedian(values[~mask]), values))
    return _without_rows(table, is_dropped, notes)


def _describe_raw_columns(
    table: Table, features: dict[str, int], options: LoadOptions, train_columns: Sequence[InputColumn]
) -> tuple[InputColumn, ...]:
    """Build `Dataset.columns`. A table of plain numbers needs none."""
    if options.missing != "keep" and all(table.columns[position].kind == "number" for position in features.values()):
        return ()
    train_words = {column.name: column.words for column in train_columns}
    columns_by_name = {name: table.columns[position] for name, position in features.items()}
    return tuple(
        InputColumn(name, column.kind, tuple(dict.fromkeys((*train_words.get(name, ()), *column.words))))
        for name, column in columns_by_name.items()
    )


def _feature_matrix(
    table: Table, features: dict[str, int], raw_columns: Sequence[InputColumn], allow_missing: bool, dtype: str
) -> Array:
    """Build x, with each word as its index in `raw_columns`. Each column leaves `table` as it is copied, to free it.

    Without a `dtype`, x gets the smallest one that preserves the columns' variation.
    """
    dtypes = [_checked_dtype(table, position, name, allow_missing) for name, position in features.items()]
    x = np.empty((table.rows, len(features)), dtype or max(dtypes))  # "float64" sorts after "float32"
    for target_index, position in enumerate(features.values()):
        column = table.columns.pop(position)
        if column.kind == "word":
            code_by_word = {word: code for code, word in enumerate(raw_columns[target_index].words)}
            # The last entry is for the index -1 of a missing word.
            new_codes = np.array([*(code_by_word[word] for word in column.words), np.nan])
            x[:, target_index] = new_codes[column.values]
        else:
            x[:, target_index] = column.values
    return x


def kinds_note(raw_columns: Sequence[InputColumn]) -> list[str]:
    """Return a note that lists the non-numeric columns, or no note if there are none."""
    descriptions = [f"{column.name} ({column.kind}s)" for column in raw_columns if column.kind != "number"]
    if not descriptions:
        return []
    return [f"features other than numbers: {', '.join(descriptions)}; data.kinds and data.ignore change that"]


def _checked_dtype(table: Table, position: int, name: str, allow_missing: bool) -> str:
    """Validate a column's values, and return the smallest dtype that holds them."""
    column = table.columns[position]
    if column.kind == "time" or not allow_missing:
        check_no_missing(table, position, name)
    if column.kind != "number":
        # float32 is too coarse for timestamps, and for the indices of very many words.
        return "float64" if column.kind == "time" or len(column.words) > 1 << 23 else "float32"
    check_numeric_column(table, position, name, allow_missing=True)
    present = column.values[~column.missing, None]
    return smallest_float_dtype(present) if len(present) else "float32"


_V1_TABLE_FORMAT: Final = TableFormat(not_missing=tuple(sorted(MISSING_MARKERS)))
"""Models from before release 0.1.0 treated every label as a class, even one such as `NA`."""


def load_table_dataset(name: str, path: Path, options: LoadOptions) -> Dataset | None:
    """Load a data set from a table or a folder of tables, or return None if `path` holds none.

    Raises:
        DataError: A table is malformed, or lacks a header or a required column.
    """
    files = find_table_files(path, options)
    if files is None:
        return None
    source, header_notes = _open_with_header(files.train, options)
    selection = _select_columns_redacted(source, options)
    if unknown := [column for column, _ in options.kinds if column not in selection.features]:
        raise DataError(
            f"{files.train[0]} has no feature {format_column_names(unknown)}, which data.kinds names (features: "
            f"{format_column_names(selection.features)})",
            f"the table has no feature {format_column_names(unknown)}, which data.kinds names",
        )
    table = _read_complete_rows(source, selection, options)
    warnings = _training_warnings(source, table, selection)
    counters = _counters(source, table, selection, options)
    conventions = table_conventions(table.columns.values(), options)
    train = to_labelled_rows(source, table, selection, options)
    test = None
    notes = [*warnings, *files.notes, *header_notes, *table.notes, *kinds_note(train.columns), *selection.notes]
    if files.test:
        source, _ = _open_with_header(files.test, options)
        test_selection = _select_columns_redacted(source, options)
        if list(test_selection.features) != list(selection.features):
            train_features = format_column_names(selection.features)
            test_features = format_column_names(test_selection.features)
            raise DataError(
                f"{files.test[0]} has the features {test_features}, but {files.train[0].name} {train_features}; "
                "set data.features or data.ignore",
                "the test file has other features than the training file; set data.features or data.ignore",
            )
        kinds = tuple((column.name, column.kind) for column in train.columns or map(InputColumn, selection.features))
        table = _read_complete_rows(source, test_selection, replace(options, kinds=kinds, conventions=conventions))
        test = to_labelled_rows(source, table, test_selection, options, train.x.dtype.name, train.columns)
        notes += table.notes
    dataset = assemble_dataset(
        name,
        path,
        train,
        test,
        features=tuple(selection.features),
        notes=tuple(notes),
        hold_out_test=options.hold_out_test,
        splits_by_id=options.splits_by_id,
    )
    if counters or conventions != dataset.conventions:
        return replace(dataset, conventions=conventions, counters=counters)
    return dataset


def table_conventions(columns: Iterable[Column], options: LoadOptions) -> TableConventions:
    """Return what a model must remember of how these columns were read."""
    format = options.format
    if options.private:  # a single row may have decided what was inferred
        conventions = TableConventions(format.day_first, format.time_format or "")
    else:
        conventions = common_conventions(column.conventions for column in columns)
    return replace_in_struct(conventions, missing=format.missing_marks)


def _counters(source: TableFiles, table: Table, selection: ColumnSelection, options: LoadOptions) -> tuple[str, ...]:
    """Return the features that only count. Read backwards, a total is a level that sinks, so ignored times may decide."""
    columns = {name: table.columns[position] for name, position in selection.features.items()}
    forwards = counting_features(columns)
    backwards = counting_features({name: Column(each.kind, each.values[::-1]) for name, each in columns.items()})
    for position, name in enumerate(source.names if forwards != backwards else ()):
        if name in options.ignore:
            with suppress(DataError):  # an ignored column may hold anything
                times = source.read({position: None}).columns[position]
                if times.kind == "time" or (times.kind == "number" and names_time(split_words(name))):
                    return forwards if oldest_first(times.values).step > 0 else backwards
    return forwards


def _training_warnings(source: TableFiles, table: Table, selection: ColumnSelection) -> list[str]:
    """Return notes about columns whose numbers are not the measurements of one quantity."""
    location = source.files[0] if len(source.files) == 1 else source.files[0].parent
    columns = {name: table.columns[position] for name, position in selection.features.items()}
    warnings = []
    numbers = [name for name, column in columns.items() if column.kind == "number"]
    names = quantity_columns(name for name, column in columns.items() if len(column.words) > 1)
    if names and len(numbers) == 1 and value_column(numbers):
        warnings.append(
            f"{location}: if column {numbers[0]} holds the different quantities that {names[0]} names, their one scale "
            "hides changes in the smaller; to give each its own column, set data.windows with `time` and `length`"
        )
    if selection.label is not None:
        warnings += merged_labels_note(location, table.columns[selection.label].words)
    return warnings


def _open_with_header(files: Sequence[Path], options: LoadOptions) -> tuple[TableFiles, tuple[str, ...]]:
    """Open the files of one part, and return them with notes.

    Training needs column names, so a first line such as `400,410,y` is taken as the header even though `y` could mean
    yes.
    """
    source = open_table_part(files, options)
    if not source.has_header and options.format.header is None:
        with suppress(DataError):  # on failure, the caller reports the missing header instead
            source_with_header = open_table_part(
                files, replace(options, format=replace_in_struct(options.format, header=True))
            )
            if "y" in map(str.lower, source_with_header.names):
                note = (
                    f"{files[0]}: the first row is taken as the header, though it may be one of values; "
                    "if it is, put names above it"
                )
                return source_with_header, (note,)
    return source, ()


def _read_complete_rows(source: TableFiles, selection: ColumnSelection, options: LoadOptions) -> Table:
    """Read the selected columns, without marked faults, error codes and the rows that `data.missing: drop` leaves out."""
    table = read_selected_columns(source, selection, options)
    table = _without_rows(table, *merge_marks(source.files[0], read_marks(source, options), table.rows, options))
    if not options.private:  # there, no row may decide about another, and clipping limits what a code does
        table = _without_error_codes(source, table, selection)
    if options.missing == "drop":
        positions = [position for position in (*selection.features.values(), selection.label) if position is not None]
        table = drop_incomplete_rows(source.files[0], table, positions)
    return table


def open_table_part(files: Sequence[Path], options: LoadOptions) -> TableFiles:
    """Open the files of one part and find their columns. For private data, refuse a header that may be a data row."""
    source = open_table(files, options.format, (*options.features, *filter(None, (options.label, options.id))))
    header_may_be_row = source.has_header and not source.names_certain
    reports_header_names = options.use_all_columns or not options.features
    if options.private and header_may_be_row and reports_header_names:
        remedy = (
            "put the names of the columns above the rows and call the label's column `label`, "
            "or list the names in data.features"
        )
        raise DataError(
            f"{files[0]}: the header ({format_column_names(source.names)!r}) may be a row, "
            f"which must not leave the node as names; {remedy}",
            f"the header may be a row, which must not leave the node as names; {remedy}",
        )
    return source


def _select_columns_redacted(source: TableFiles, options: LoadOptions) -> ColumnSelection:
    """Call `select_columns`, keeping column names out of unencrypted errors if they might really be data values."""
    try:
        return select_columns(source.files[0], source.names, options)
    except DataError as error:
        if source.names_certain or not source.has_header:
            raise
        # Keep the full text for this node, and use its most redacted form (`public`) for anything that leaves it.
        raise type(error)(Problem(str(error), problem_of(error).public)) from None


def read_selected_columns(source: TableFiles, selection: ColumnSelection, options: LoadOptions) -> Table:
    """Read the features with declared or inferred kinds, the ids as words, and the label as words or numbers.

    Raises:
        DataError: The table has no rows.
    """
    declared_kinds = dict(options.kinds)
    kinds: dict[int, ColumnKind | None] = {
        position: declared_kinds.get(name) for name, position in selection.features.items()
    }
    if selection.id is not None:
        kinds[selection.id] = "word"
    if selection.label is not None:
        kinds[selection.label] = "number" if options.regression else "word"
    try:
        table = source.read(kinds, options.conventions)
    except DataError as error:
        problem = problem_of(error)
        label_name = None if selection.label is None else source.names[selection.label]
        word_as_label = f"in column {label_name}, a value is not a number"
        if options.regression and problem.public.startswith(word_as_label):
            raise DataError(wrap_problem("", problem, "; if the labels are classes, remove `loss: mse`")) from None
        raise
    if not table.rows:
        raise DataError(f"{source.files[0]} has no rows", "the table has no rows")
    return table


def to_labelled_rows(
    source: TableFiles,
    table: Table,
    selection: ColumnSelection,
    options: LoadOptions,
    dtype: str = "",
    train_columns: Sequence[InputColumn] = (),
) -> LabelledRows:
    """Turn the result of `read_selected_columns` into rows, removing the feature columns from `table`.

    A test part takes the `dtype` and the columns of the training part, so that their words keep their indices.
    """
    raw_columns = _describe_raw_columns(table, selection.features, options, train_columns)
    location = source.files[0] if len(source.files) == 1 else source.files[0].parent
    y = None if selection.label is None else labels_from_column(table, selection.label, source.names[selection.label])
    ids = None
    no_ids_reason: str | None = f"{location} has no column id; set data.id if it has another name"
    if selection.id is not None:
        ids, no_ids_reason = try_parse_ids(
            location, column_texts(table.columns[selection.id]), required=options.id is not None
        )
    x = _feature_matrix(table, selection.features, raw_columns, options.missing == "keep", dtype)
    return LabelledRows(location, x, y, ids=ids, no_ids_reason=no_ids_reason, columns=raw_columns)


def check_numeric_column(
    table: Table,
    position: int,
    name: str,
    remedy: str = "correct or remove the row, or leave the column out with data.ignore",
    allow_missing: bool = False,
) -> None:
    """Raise `DataError` with the line of the column's first number that is missing or does not fit float32."""
    values = table.columns[position].values
    is_bad = abs(values) > FLOAT32_MAX if allow_missing else ~(abs(values) <= FLOAT32_MAX)
    if is_bad.any():
        row = int(is_bad.argmax())
        value = values[row]
        reason = "the value is missing" if np.isnan(value) else f"{value:g} is {float32_problem(value)}"
        raise DataError(
            f"{table.locate_row(row)}, column {name}: {reason}; {remedy}",
            f"in column {name}, a number is missing, infinite or too large; {remedy}",
        )


def labels_from_column(table: Table, position: int, name: str) -> Labels | Array:
    """Return class labels from a word column, or regression targets otherwise. Raise `DataError` if one is missing."""
    column = table.columns[position]
    label_names = tuple(map(normalise_label, column.words))
    if column.kind == "word":
        # The last entry is for the index -1 of a missing word.
        missing = np.array([*(not label for label in label_names), True])[column.values]
    else:
        missing = column.missing
    if missing.any():
        more = f" ({missing.sum()} rows have no label)" if missing.sum() > 1 else ""
        hint = ""
        if column.missing_markers:
            hint = f"; if {column.missing_markers[0]!r} is a class, add it to data.format.not_missing"
        raise DataError(
            f"{table.locate_row(int(missing.argmax()))}: the label is empty or marked as missing; "
            f"complete or remove the row{more}{hint}",
            "a label is empty or marked as missing; complete or remove the row",
        )
    if column.kind == "word":
        return Labels(column.values.astype(np.int64), label_names)
    check_numeric_column(table, position, name, "correct or remove the row")
    return column.values


def column_texts(column: Column) -> tuple[str, ...]:
    """Return the word in each row, with an empty string for a missing one."""
    return tuple(map((*column.words, "").__getitem__, column.values.tolist()))


def read_table_by_position(file: Path) -> tuple[LabelledRows, tuple[str, ...], tuple[str, ...]]:
    """Read all columns but the label in the order of the file, as the models from before release 0.1.0 did.

    Returns:
        The rows, the names of their columns, and each row's label as it is written (() without a label column).
    """
    source = open_table([file], _V1_TABLE_FORMAT)
    named_column_positions(file, source.names)  # raises for duplicate names
    selection = select_all_columns(source.names, usual_label_position(source.names))
    label = selection.label
    if not selection.features:
        raise DataError(f"{file} has no feature columns beside the label")
    table = read_selected_columns(source, selection, LoadOptions())
    for name, position in selection.features.items():
        if (kind := table.columns[position].kind) in ("word", "time"):
            raise AmbiguousDataError(
                f"{table.locate_row(0)}, column {name}: it holds {kind}s, not numbers; "
                "leave the column out with data.ignore",
                f"column {name} holds {kind}s, not numbers; leave it out with data.ignore",
            )
    rows = replace(to_labelled_rows(source, table, selection, LoadOptions(), "float64"), columns=())
    return rows, tuple(selection.features), () if label is None else column_texts(table.columns[label])
