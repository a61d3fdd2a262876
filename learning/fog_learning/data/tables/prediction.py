"""Tables about which a finished model is asked: its columns by name, or without a header in the model's order."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace as changed

from fog_common.wire.data.inputs import ColumnKind, InputColumn
from fog_learning.data.base import Columns, DataError
from fog_learning.data.labels import word
from fog_learning.data.tables.column_roles import LABEL_COLUMNS, Choice, all_places, id_column, listed, named_places
from fog_learning.data.tables.dataset import check_column, opened, texts_of
from fog_learning.data.tables.encoding import encoded
from fog_learning.data.tables.reader import Column, Table, TableFiles
from fog_learning.data.tables.reader.field_values import is_missing_word

Array = np.ndarray[Any, Any]


@dataclass(frozen=True, slots=True)
class Asked:
    """x: (rows, *shape), as stored; of a model with raw columns, encoded."""

    x: Array
    names: tuple[str, ...]
    """Of the rows: files of images, or ids; () if they have none."""
    labels: tuple[str, ...] = ()
    """Names of classes, '' for a row without one; () if the file has none."""
    targets: Array | None = None
    """Of a regression: float64 (rows,) or (rows, outputs), NaN for a row without one; None if the file has none."""
    ids: Array | None = None
    """int64 (rows,), each once; None if the rows have none."""
    notes: tuple[str, ...] = ()
    """Sentences for a person about what was inferred or left out."""
    order: tuple[str, ...] = ()
    """The model's columns, if the file does not name its values, which were therefore taken in this order."""
    raw: tuple[Column, ...] = ()
    """Of a model with raw columns: one for each."""


def asked_table(file: Path, columns: Columns, inputs: Sequence[InputColumn] = ()) -> Asked:
    """Read the rows of a table as float64 (rows, numbers), with their labels and the names of `id` where it has any.

    Args:
        file: In a format of the table reader.
        columns: The model's features and label.
        inputs: Its raw columns; (): all are plain numbers.

    Raises:
        DataError: A column of the model is missing, or a value is not of its kind.
    """
    known = (*columns.format.not_missing, *(each for column in inputs for each in column.words if is_missing_word(each)))
    source, choice, by_name = _chosen(file, replace(columns, format=changed(columns.format, not_missing=known)))
    kinds: dict[int, ColumnKind | None] = {at: each.kind for at, each in zip(choice.features.values(), inputs, strict=False)}
    kinds = kinds or dict.fromkeys(choice.features.values())
    if choice.id is not None:
        kinds[choice.id] = "word"
    if choice.label is not None:
        kinds[choice.label] = None if columns.numbers else "word"
    table = source.read(kinds)
    if not table.rows:
        raise DataError(f"{file} has no rows")
    notes, raw = [*table.notes, *choice.notes], tuple(table.columns[at] for at in choice.features.values())
    for (name, at), wanted in zip(choice.features.items(), inputs or map(InputColumn, choice.features), strict=True):
        if (kind := table.columns[at].kind) in ("word", "time") and not inputs:
            raise DataError(f"{table.where(0)}, column {name}: it holds {kind}s, but the model takes numbers")
        if by_name or columns.features:  # a model of arrays may take NaN
            notes += _checked(table, at, wanted)
    x = encoded(inputs, raw) if inputs else np.stack([column.values for column in raw], axis=1)
    names = () if choice.id is None else texts_of(table.columns[choice.id])
    asked = Asked(x, names, notes=tuple(notes), order=() if by_name else columns.features, raw=raw if inputs else ())
    return asked if choice.label is None else _with_labels(asked, table, choice.label, source.names[choice.label], columns.numbers)


def _chosen(file: Path, columns: Columns) -> tuple[TableFiles, Choice, bool]:
    """(the table, its columns, whether it names them)."""
    source, features = opened([file], columns), columns.features
    if features and {*features} <= {*all_places(source.names)} and source.has_header:
        return source, _by_name(file, source.names, columns), True
    if source.has_header:
        places = range(source.names[:1] == ("",), len(source.names))  # without the index of pandas
        numbered = source.names[places.start :] == tuple(map(str, range(len(places))))
        if numbered and source.read({0: "word"}).rows:
            return source, _in_order(file, places, features), False
        if columns.format.header is None and (numbered or (len(source.names) == len(features) and _are_values(source.names, features))):
            source = opened([file], replace(columns, format=changed(columns.format, header=False)))
    if not source.has_header:
        return source, _in_order(file, range(len(source.names)), features), False
    return source, _by_name(file, source.names, columns), True


def _are_values(names: tuple[str, ...], features: tuple[str, ...]) -> bool:
    """Whether a line of words and numbers is a sample: it has a number, and no name of a feature."""
    numbers = any(name.lstrip("+-").replace(".", "", 1).isdecimal() for name in names)
    return numbers and not {*map(str.casefold, names)} & {*map(str.casefold, features)}


def _in_order(file: Path, places: range, features: tuple[str, ...]) -> Choice:
    if features and len(places) != len(features):
        raise DataError(
            f"{file} has {len(places)} columns without names, but the model takes {len(features)} ({listed(features)}); put the names of the "
            "columns into the first line"
        )
    return Choice(None, dict(zip(features or (str(at + 1) for at in places), places, strict=True)))


def _by_name(file: Path, header: tuple[str, ...], columns: Columns) -> Choice:
    named_places(file, header)
    places = all_places(header)
    if not columns.features:
        if not columns.by_place:
            raise DataError(f"{file}: the model was not trained on named columns; remove the header, or put the rows into an npz file (array x)")
        first = next((at for name in LABEL_COLUMNS for at, column in enumerate(header) if column.lower() == name), None)
        if first is not None and len(header) == 1:
            raise DataError(f"{file} has no feature columns beside the label")
        taken = {column: at for column, at in places.items() if at != first}
        return Choice(first, taken, (f"{file}: the model does not name its columns, so they are taken in the order of the file: {listed(taken)}",))
    others = [column for column in places if column not in columns.features]
    found = {name: name if name in places else _alike(name, others) for name in columns.features}
    if missing := [name for name, column in found.items() if not column]:
        raise DataError(f"{file} has no column {listed(missing)}, on which the model was trained (found: {listed(header)})")
    others = [column for column in others if column not in found.values()]
    usual = [column for column in others if column.lower() in LABEL_COLUMNS]
    label = columns.label if columns.label in others else _alike(columns.label or "", others) or (usual[0] if len(usual) == 1 else "")
    ids = id_column(file, places, label or "", replace(columns, features=tuple(found.values())))
    pairs = [f"{column} as {name}" for name, column in found.items() if column != name]
    notes = (f"{file}: the columns are taken whatever their letter case: {listed(pairs, 3)}",) if pairs else ()
    return Choice(places.get(label or ""), {name: places[column] for name, column in found.items()}, notes, places.get(ids or ""))


def _alike(name: str, columns: list[str]) -> str:
    """The one column whose name differs from `name` only in case; '' if there is none, or several."""
    found = [column for column in columns if column.casefold() == name.casefold()]
    return found[0] if len(found) == 1 else ""


def _checked(table: Table, at: int, wanted: InputColumn) -> list[str]:
    """Sentences about the values of a column that the model replaces. DataError for one that it cannot take."""
    column, notes = table.columns[at], []
    missing = column.missing
    if wanted.kind == "word":
        known = {*wanted.words}
        if known and (unknown := [code for code, each in enumerate(column.words) if each not in known]):
            rows, words = np.isin(column.values, unknown), listed((repr(column.words[code]) for code in unknown), 5)
            notes.append(
                f"{_first(table, rows, wanted)}: the model does not know {words}, and answers without this column; it knows {listed(wanted.words)}"
            )
    else:
        values = column.values if wanted.fill is None else np.where(missing, wanted.fill, column.values)
        check_column(replace(table, columns={at: replace(column, values=values)}), at, wanted.name, "correct or remove the row")
    if missing.any():
        instead = "answers without it" if wanted.kind == "word" else "fills it in as in training"
        notes.append(f"{_first(table, missing, wanted)}: the value is missing, and the model {instead}")
    return notes


def _first(table: Table, rows: Array, wanted: InputColumn) -> str:
    """The place of the first of some rows, given as bool (rows,)."""
    return f"{table.where(int(rows.argmax()))}{f' and {rows.sum() - 1} more' if rows.sum() > 1 else ''}, column {wanted.name}"


def _with_labels(asked: Asked, table: Table, at: int, name: str, numbers: bool) -> Asked:
    """A row without a label is answered, and not rated."""
    column = table.columns[at]
    if column.missing.all():
        return asked
    if not numbers:
        return replace(asked, labels=texts_of(replace(column, words=tuple(map(word, column.words)))))
    if column.kind == "word":
        return replace(asked, notes=(*asked.notes, f"column {name} holds words, but the model names no classes, so the answers are not rated"))
    return replace(asked, targets=column.values)
