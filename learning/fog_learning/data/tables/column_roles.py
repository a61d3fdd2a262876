"""What the columns of a table are for: the label, the features and the ids, chosen by their names."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fog_common.disclosure import public
from fog_learning.data.base import Columns, DataError, Unclear
from fog_learning.data.ids import ID
from fog_learning.data.labels import natural

LABEL_COLUMNS: Final = ("label", "class", "target", "y")
_UNNAMED: Final = re.compile(r"|Unnamed: \d+(\.\d+)?")
"""Name that an index gets which pandas wrote with the rows."""


@dataclass(frozen=True, slots=True)
class Choice:
    """Columns of one table, by their places in its header."""

    label: int | None
    """None: rows without labels."""
    features: dict[str, int]
    """Name -> place, in the model's order."""
    notes: tuple[str, ...] = ()
    id: int | None = None
    """None: rows without ids."""


def all_places(header: tuple[str, ...]) -> dict[str, int]:
    """Name -> place, also of columns without a name, from which a job of format version 1 has learned."""
    return {column or f"column {at + 1}": at for at, column in enumerate(header)}


def named_places(file: Path, header: tuple[str, ...]) -> dict[str, int]:
    """Name -> place of the columns that have a name. DataError if two have the same."""
    named = Counter(column for column in header if not _UNNAMED.fullmatch(column))
    if twice := [column for column, count in named.items() if count > 1]:
        raise DataError(
            f"{file} has several columns {twice[0]!r}; give each a unique name", "two columns have the same name; give each a unique name"
        )
    return {column: at for at, column in enumerate(header) if column in named}


def choose(file: Path, header: tuple[str, ...], columns: Columns) -> Choice:
    """Choose the columns of a training table as the job says. DataError if one is missing, and `Unclear` if the job must say more."""
    if not any(header):
        raise DataError(
            f"{file} has no header; its first line must be the names of the columns (data.format.skip_rows skips a title)",
            "the table has no header; its first line must be the names of the columns (data.format.skip_rows skips a title)",
        )
    places, notes = named_places(file, header), []
    if columns.as_written:
        return _as_written(file, header, columns.label)
    if len(places) < len(header):
        unnamed = ", ".join(str(at) for at, column in enumerate(header, 1) if column not in places)
        notes.append(f"{file}: no name for column {unnamed}, which is ignored (an index, as pandas writes it)")
    if unknown := [column for column in columns.ignore if column not in places]:
        notes.append(f"{file} has no column {', '.join(unknown)} to ignore")
    usable = {column: at for column, at in places.items() if column not in columns.ignore}
    label = ""
    if columns.labelled:
        label = label_column(file, [column for column in usable if columns.label or column not in columns.features], columns.label)
    else:
        usable = {column: usable[column] for column in without_labels(file, usable, columns, notes)}
    ids = id_column(file, places, label, columns)
    features = columns.features or sorted((column for column in usable if column not in (label, ids)), key=natural)
    if missing := [column for column in features if column not in places]:
        raise DataError(
            f"{file} has no column {', '.join(missing)}, which data.features names (found: {listed(header)})",
            f"the table has no column {', '.join(missing)}, which data.features names",
        )
    if label in features:
        raise DataError(public(f"data.features names {label}, which is the label"))
    if not features:
        raise DataError(
            f"{file} has no feature columns " + (f"beside the label {label}" if label else f"(found: {listed(header)})"),
            "the table has no feature columns",
        )
    if columns.id is None and ids in usable and not columns.features:
        notes.append(f"{file}: column {ids} is taken as the ids of the rows, and is not used as a feature; list it in data.features if it is one")
    chosen = {column: places[column] for column in features}
    return Choice(places.get(label), chosen, tuple(notes), None if ids is None else places[ids])


def without_labels(file: Path, names: Iterable[str], columns: Columns, notes: list[str]) -> list[str]:
    """The columns from which a job without labels may learn, with a note about the others. `y` stays, since it is often a coordinate."""
    labels = [name for name in names if name.lower() in LABEL_COLUMNS and name.lower() != "y"]
    if labels and not columns.features:
        notes.append(f"{file}: column {listed(labels)} is left out, since the job learns without labels; list it in data.features if it is a feature")
    return [name for name in names if name not in labels]


def _as_written(file: Path, header: tuple[str, ...], wanted: str | None) -> Choice:
    usual = (column for name in LABEL_COLUMNS for column in header if column.lower() == name)
    label = header.index(label_column(file, list(header), wanted or next(usual, None)))
    return Choice(label, {column: at for column, at in all_places(header).items() if at != label})


def id_column(file: Path, places: dict[str, int], label: str, columns: Columns) -> str | None:
    """Name of the column with the ids; None without one. DataError if the job names one that has another use or does not exist."""
    if columns.id is None:
        return next((column for column in places if column.lower() == ID and column not in (label, *columns.features)), None)
    if columns.id not in places:
        raise DataError(
            f"{file} has no column {columns.id}, which data.id names (found: {listed(places)})",
            f"the table has no column {columns.id}, which data.id names",
        )
    if columns.id in (label, *columns.features):
        raise DataError(public(f"data.id names {columns.id}, which is {'the label' if columns.id == label else 'in data.features'}"))
    return columns.id


def label_column(file: Path, columns: list[str], wanted: str | None) -> str:
    """Name of the label's column. DataError if it is missing or not clear."""
    if wanted is not None:
        if wanted not in columns:
            raise DataError(
                f"{file} has no column {wanted}, which data.label names (found: {listed(columns)})",
                f"the table has no column {wanted}, which data.label names",
            )
        return wanted
    candidates = [column for column in columns if column.lower() in LABEL_COLUMNS]
    if not candidates:
        raise Unclear(
            f"{file} has no label column; set data.label in the job file, or name one of its columns {', '.join(LABEL_COLUMNS)} (found: "
            f"{listed(columns)})",
            f"the table has no label column; set data.label in the job file, or name one of its columns {', '.join(LABEL_COLUMNS)}",
        )
    if len(candidates) > 1:
        raise Unclear(
            f"{file}: the label may be {' or '.join(candidates)}; set data.label, and data.ignore for what must not be a feature",
            "several columns may be the label; set data.label, and data.ignore for what must not be a feature",
        )
    if candidates[0].lower() == "y" and len(columns) > 2 and "x" in map(str.lower, columns):
        raise Unclear(
            f"{file}: {candidates[0]} may be the label, or a coordinate beside x; set data.label (columns: {listed(columns)})",
            "column y may be the label, or a coordinate beside x; set data.label",
        )
    return candidates[0]


def listed(columns: Iterable[str], most: int = 8) -> str:
    """The first few names, for a message."""
    names = [name[:40] for name in columns]
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")
