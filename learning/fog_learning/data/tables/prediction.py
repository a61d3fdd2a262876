"""Read a table for prediction. Columns are matched by name, or taken in the model's order if there is no header.

A model has "raw columns" if its training table had anything but plain, complete numbers. An `InputColumn` then says how
to encode each of them, with its vocabulary and the `fill` for a missing value.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from msgspec.structs import replace as replace_in_struct

from fog_common.wire.data.inputs import UNKNOWN_WORD_EFFECT, InputColumn
from fog_learning.array_type import Array
from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.labels import normalise_label
from fog_learning.data.tables.column_roles import (
    LABEL_COLUMNS,
    ColumnSelection,
    all_column_positions,
    find_id_column,
    format_column_names,
    named_column_positions,
)
from fog_learning.data.tables.dataset import check_numeric_column, column_texts, open_table_part
from fog_learning.data.tables.known_words import KnownWords
from fog_learning.data.tables.reader import Column, Table, TableFiles
from fog_learning.data.tables.reader.field_values import MISSING_MARKERS, is_missing_word


@dataclass(frozen=True, slots=True)
class PredictionInputs:
    """The rows for which a trained model makes predictions.

    `x` has shape (rows, *shape) and is unscaled. For a model with raw columns, these hold the values instead.
    """

    x: Array
    names: tuple[str, ...]
    """The name of each row, which is an image's file name or an id. Empty if the rows have no names."""
    labels: tuple[str, ...] = ()
    """The class name of each row, with an empty string where it is missing. Empty if the file has no labels."""
    targets: Array | None = None
    """The float64 regression targets, of shape (rows,) or (rows, outputs), with NaN where one is missing. None if the
    file has none.
    """
    ids: Array | None = None
    """Unique int64 row ids, or None if the rows have none."""
    notes: tuple[str, ...] = ()
    """Notes for the user about what was inferred or skipped."""
    assumed_column_order: tuple[str, ...] = ()
    """The model's columns, if the file does not name its values, which were therefore taken in this order."""
    raw_columns: tuple[Column, ...] = ()
    """The columns before encoding, for a model with raw columns."""
    file_rows: int = 0
    """The number of rows in the whole file, if these are only a part."""


def read_prediction_table(
    file: Path, options: LoadOptions, inputs: Sequence[InputColumn] = (), in_parts: bool = False
) -> Iterator[PredictionInputs]:
    """Yield a table's rows as a float64 matrix, with their labels and ids if it has any.

    Args:
        file: A file in any format that the table reader supports.
        options: The model's features and label.
        inputs: The model's raw columns, or () if all are plain numbers. Their vocabularies may be unknown, and empty.
        in_parts: Yield a long table in parts. The notes of each part are those of all rows so far.

    Raises:
        DataError: A column of the model is missing, or a value is not of its column's kind.
    """
    # A word that the model knows, or may know, such as `NA`, must not be read as a missing value.
    known = (*options.format.not_missing, *(word for each in inputs for word in each.words if is_missing_word(word)))
    possible = MISSING_MARKERS if any(each.kind == "word" and not each.words for each in inputs) else ()
    format = replace_in_struct(options.format, not_missing=(*known, *possible))
    source, selection, by_name = _open_and_select(file, replace(options, format=format))
    input_columns = dict(zip(selection.features.values(), inputs or map(InputColumn, selection.features), strict=True))
    kinds = {position: column.kind if inputs else None for position, column in input_columns.items()}
    if selection.id is not None:
        kinds[selection.id] = "word"
    if selection.label is not None:
        kinds[selection.label] = None if options.regression else "word"
    parts, file_rows = (source.parts(), source.count_rows()) if in_parts and source.is_large() else (iter([source]), 0)
    notes: dict[str, None] = {}
    findings = _Findings()
    for part in parts:
        table = _with_known_spellings(part.read(kinds, options.conventions), input_columns)
        if not table.rows:
            raise DataError(f"{file} has no rows")
        for position, column in input_columns.items():
            if (kind := table.columns[position].kind) in ("word", "time") and not inputs:
                raise DataError(
                    f"{table.locate_row(0)}, column {column.name}: it holds {kind}s, but the model takes numbers"
                )
            if by_name or options.features:  # a model that was trained on unnamed arrays may take NaN
                findings.check(table, position, column)
        columns = tuple(table.columns[position] for position in input_columns)
        loaded = PredictionInputs(
            np.empty((table.rows, 0)) if inputs else np.stack([column.values for column in columns], axis=1),
            () if selection.id is None else column_texts(table.columns[selection.id]),
            assumed_column_order=() if by_name else options.features,
            raw_columns=columns if inputs else (),
            file_rows=file_rows,
        )
        if selection.label is not None:
            label = table.columns[selection.label]
            loaded = _with_labels(loaded, label, source.names[selection.label], options.regression, known)
        notes |= dict.fromkeys((*table.notes, *selection.notes, *loaded.notes))
        yield replace(loaded, notes=(*notes, *findings.notes()))


def _with_known_spellings(table: Table, inputs: dict[int, InputColumn]) -> Table:
    """Restore the codes that a spreadsheet has saved as numbers, such as `007` as `7`. `inputs` is by position."""
    columns = dict(table.columns)
    for position, input_column in inputs.items():
        if input_column.words:
            spellings = map(KnownWords(input_column.words).spelling, columns[position].words)
            columns[position] = replace(columns[position], words=tuple(spellings))
    return replace(table, columns=columns)


def _open_and_select(file: Path, options: LoadOptions) -> tuple[TableFiles, ColumnSelection, bool]:
    """Return the opened table, the selected columns, and whether they were matched by name."""
    source = open_table_part([file], options)
    features = options.features
    if features and {*features} <= {*all_column_positions(source.names)} and source.has_header:
        return source, _select_by_name(file, source.names, options), True
    if source.has_header:
        first_position = 1 if source.names[:1] == ("",) else 0  # skip the unnamed index column that pandas writes
        positions = range(first_position, len(source.names))
        header_is_indices = source.names[first_position:] == tuple(map(str, range(len(positions))))
        # A first line of 0, 1, 2… is the header that pandas writes for unnamed columns, unless no rows follow it.
        if header_is_indices and source.read({0: "word"}).rows:
            return source, _select_by_position(file, positions, features), False
        if options.format.header is None and (
            header_is_indices or (len(source.names) == len(features) and _looks_like_data_row(source.names, features))
        ):
            source = open_table_part([file], replace(options, format=replace_in_struct(options.format, header=False)))
    if not source.has_header:
        return source, _select_by_position(file, range(len(source.names)), features), False
    return source, _select_by_name(file, source.names, options), True


def _looks_like_data_row(names: tuple[str, ...], features: tuple[str, ...]) -> bool:
    """Whether a supposed header is really a data row, because it holds a number and no feature's name."""
    has_number = any(name.lstrip("+-").replace(".", "", 1).isdecimal() for name in names)
    return has_number and not {*map(str.casefold, names)} & {*map(str.casefold, features)}


def _select_by_position(file: Path, positions: range, features: tuple[str, ...]) -> ColumnSelection:
    if features and len(positions) != len(features):
        raise DataError(
            f"{file} has {len(positions)} columns without names, but the model takes {len(features)} "
            f"({format_column_names(features)}); put the names of the columns into the first line"
        )
    return ColumnSelection(
        None, dict(zip(features or (str(position + 1) for position in positions), positions, strict=True))
    )


def _select_by_name(file: Path, header: tuple[str, ...], options: LoadOptions) -> ColumnSelection:
    named_column_positions(file, header)  # raises for duplicate names
    positions = all_column_positions(header)
    if not options.features:
        # Only models of the old format version 1 may take a table's named columns in file order.
        if not options.by_position:
            raise DataError(
                f"{file}: the model was not trained on named columns; "
                "remove the header, or put the rows into an npz file (array x)"
            )
        label_position = next(
            (position for name in LABEL_COLUMNS for position, column in enumerate(header) if column.lower() == name),
            None,
        )
        if label_position is not None and len(header) == 1:
            raise DataError(f"{file} has no feature columns beside the label")
        feature_positions = {column: position for column, position in positions.items() if position != label_position}
        note = (
            f"{file}: the model does not name its columns, so they are taken in the order of the file: "
            f"{format_column_names(feature_positions)}"
        )
        return ColumnSelection(label_position, feature_positions, (note,))
    others = [column for column in positions if column not in options.features]
    column_by_feature = {
        name: name if name in positions else _match_ignoring_case(name, others) for name in options.features
    }
    if missing := [name for name, column in column_by_feature.items() if not column]:
        raise DataError(
            f"{file} has no column {format_column_names(missing)}, on which the model was trained (found: "
            f"{format_column_names(header)})"
        )
    others = [column for column in others if column not in column_by_feature.values()]
    label_candidates = [column for column in others if column.lower() in LABEL_COLUMNS]
    label = options.label if options.label in others else _match_ignoring_case(options.label or "", others)
    if not label and len(label_candidates) == 1:
        label = label_candidates[0]
    id_name = find_id_column(file, positions, label or "", replace(options, features=tuple(column_by_feature.values())))
    case_mismatches = [f"{column} as {name}" for name, column in column_by_feature.items() if column != name]
    notes: tuple[str, ...] = ()
    if case_mismatches:
        notes = (
            f"{file}: the columns are taken whatever their letter case: {format_column_names(case_mismatches, 3)}",
        )
    return ColumnSelection(
        positions.get(label or ""),
        {name: positions[column] for name, column in column_by_feature.items()},
        notes,
        positions.get(id_name or ""),
    )


def _match_ignoring_case(name: str, columns: list[str]) -> str:
    """Return the only column that equals `name` ignoring case, or an empty string if there is not exactly one."""
    found = [column for column in columns if column.casefold() == name.casefold()]
    return found[0] if len(found) == 1 else ""


class _Findings:
    """Collects the unknown and missing values in the parts of a table, for one note on each kind in each column."""

    def __init__(self) -> None:
        self._found: dict[tuple[InputColumn, str], tuple[str, int]] = {}
        """The first place and the number of rows, by column and problem."""
        self._unknown: defaultdict[InputColumn, dict[str, None]] = defaultdict(dict)

    def check(self, table: Table, position: int, wanted: InputColumn) -> None:
        """Raise `DataError` for a value that the model cannot take."""
        column = table.columns[position]
        masks = {}
        if wanted.kind != "word":
            filled = column.values if wanted.fill is None else np.where(column.missing, wanted.fill, column.values)
            filled_table = replace(table, columns={position: replace(column, values=filled)})
            check_numeric_column(filled_table, position, wanted.name, "correct or remove the row")
        elif wanted.words:
            known = KnownWords(wanted.words)
            unknown = {code: word for code, word in enumerate(column.words) if word not in known}
            ambiguous = [code for code, word in enumerate(column.words) if known.is_ambiguous(word)]
            masks = {"ambiguous": np.isin(column.values, ambiguous), "unknown": np.isin(column.values, [*unknown])}
            self._unknown[wanted] |= dict.fromkeys(unknown.values())
        for problem, rows in (masks | {"missing": column.missing}).items():
            if rows.any():
                place, count = self._found.get((wanted, problem)) or (table.locate_row(int(rows.argmax())), 0)
                self._found[wanted, problem] = place, count + int(rows.sum())

    def notes(self) -> Iterator[str]:
        for (column, problem), (place, count) in self._found.items():
            if problem == "missing":
                effect = UNKNOWN_WORD_EFFECT if column.kind == "word" else "fills it in as in training"
                text = f"the value is missing, and the model {effect}"
            elif problem == "unknown":
                text = (
                    f"the model does not know {format_column_names(map(repr, self._unknown[column]), 5)}, "
                    f"and {UNKNOWN_WORD_EFFECT}; it knows {format_column_names(column.words)}"
                )
            else:
                text = (
                    "several of the model's words have this number's value, "
                    "so check that no spreadsheet has changed its spelling"
                )
            yield f"{place}{f' and {count - 1} more' * (count > 1)}, column {column.name}: {text}"


def _with_labels(
    loaded: PredictionInputs, column: Column, name: str, regression: bool, not_missing: Sequence[str]
) -> PredictionInputs:
    """Attach the labels or targets. A row without one still gets a prediction, but is not evaluated."""
    if column.missing.all():
        return loaded
    if not regression:
        real = {*map(str.lower, not_missing)}
        words = ("" if is_missing_word(w) and w.lower() not in real else normalise_label(w) for w in column.words)
        return replace(loaded, labels=column_texts(replace(column, words=tuple(words))))
    if column.kind == "word":
        note = f"column {name} holds words, but the model names no classes, so the answers are not rated"
        return replace(loaded, notes=(note,))
    return replace(loaded, targets=column.values)
