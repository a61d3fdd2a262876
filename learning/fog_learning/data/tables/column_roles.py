"""Chooses by name which columns of a table are the label, the features and the ids.

The choice follows the job file's keys `data.label`, `data.features`, `data.ignore` and `data.id`. Without them,
conventional names decide.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fog_common.disclosure import public
from fog_common.wire.data.name_words import is_fault_mark, split_words
from fog_learning.data.base import AmbiguousDataError, DataError, LoadOptions
from fog_learning.data.ids import DEFAULT_ID_COLUMN
from fog_learning.data.labels import natural_sort_key

LABEL_COLUMNS: Final = ("label", "class", "target", "y")
_UNNAMED_COLUMN_PATTERN: Final = re.compile(r"|Unnamed: \d+(\.\d+)?")
"""Matches the name of an index column that pandas has written with the rows: empty, or such as "Unnamed: 0"."""


@dataclass(frozen=True, slots=True)
class ColumnSelection:
    """The columns to use from one table, given as positions in its header."""

    label: int | None
    """The position of the label, or None if the rows have no labels."""
    features: dict[str, int]
    """The position of each feature by name, in the model's order."""
    notes: tuple[str, ...] = ()
    id: int | None = None
    """The position of the ids, or None if the rows have none."""


def all_column_positions(header: tuple[str, ...]) -> dict[str, int]:
    """Map names to positions, including unnamed columns, which models from before release 0.1.0 used as features."""
    return {column or f"column {index + 1}": index for index, column in enumerate(header)}


def named_column_positions(file: Path, header: tuple[str, ...]) -> dict[str, int]:
    """Map names to positions, skipping unnamed columns. Raise `DataError` if a name appears twice."""
    name_counts = Counter(column for column in header if not _UNNAMED_COLUMN_PATTERN.fullmatch(column))
    if duplicates := [column for column, count in name_counts.items() if count > 1]:
        raise DataError(
            f"{file} has several columns {duplicates[0]!r}; give each a unique name",
            "two columns have the same name; give each a unique name",
        )
    return {column: index for index, column in enumerate(header) if column in name_counts}


def select_columns(file: Path, header: tuple[str, ...], options: LoadOptions) -> ColumnSelection:
    """Choose the label, the features and the ids of a training table, as the job specifies.

    Raises:
        DataError: A column is missing.
        AmbiguousDataError: The label column cannot be inferred, so the job must name it.
    """
    notes = []
    if not any(header) and (not options.labelled or options.label in all_column_positions(header)):
        header = tuple(all_column_positions(header))
        notes.append(f"{file} has no header, so its {len(header)} columns are numbered")
    if not any(header):
        raise DataError(
            f"{file} has no header; "
            "its first line must be the names of the columns (data.format.skip_rows skips a title)",
            "the table has no header; "
            "its first line must be the names of the columns (data.format.skip_rows skips a title)",
        )
    positions = named_column_positions(file, header)
    if options.use_all_columns:
        label_position = None if options.label else usual_label_position(header)
        if label_position is None:
            label_position = header.index(find_label_column(file, list(header), options.label))
        return select_all_columns(header, label_position)
    if len(positions) < len(header):
        unnamed = ", ".join(str(index) for index, column in enumerate(header, 1) if column not in positions)
        notes.append(f"{file}: no name for column {unnamed}, which is ignored (an index, as pandas writes it)")
    if unknown := [column for column in options.ignore if column not in positions]:
        notes.append(f"{file} has no column {', '.join(unknown)} to ignore")
    usable = {column: index for column, index in positions.items() if column not in options.ignore}
    label = ""
    if options.labelled:
        label = find_label_column(
            file, [column for column in usable if options.label or column not in options.features], options.label
        )
    else:
        usable = {column: usable[column] for column in drop_label_columns(file, usable, options, notes)}
    id_name = find_id_column(file, positions, label, options)
    features = options.features or sorted(
        (column for column in usable if column not in (label, id_name)), key=natural_sort_key
    )
    if missing := [column for column in features if column not in positions]:
        raise _unknown_column_error(file, ", ".join(missing), "data.features", header)
    if label in features:
        raise DataError(public(f"data.features names {label}, which is the label"))
    if not features:
        raise DataError(
            f"{file} has no feature columns "
            + (f"beside the label {label}" if label else f"(found: {format_column_names(header)})"),
            "the table has no feature columns",
        )
    if options.id is None and id_name in usable and not options.features:
        notes.append(
            f"{file}: column {id_name} is taken as the ids of the rows, and is not used as a feature; "
            "list it in data.features if it is one"
        )
    feature_positions = {column: positions[column] for column in features}
    return ColumnSelection(
        positions.get(label), feature_positions, tuple(notes), None if id_name is None else positions[id_name]
    )


def drop_label_columns(file: Path, names: Iterable[str], options: LoadOptions, notes: list[str]) -> list[str]:
    """Return `names` without label-like columns, for a job without labels, and add a note about those dropped.

    `y` is kept, since it is often a coordinate.
    """
    labels = [name for name in names if name.lower() in LABEL_COLUMNS and name.lower() != "y"]
    labels += [
        name for name in names if name not in labels and (name == options.label or is_fault_mark(split_words(name)))
    ]
    if labels and not options.features:
        notes.append(
            f"{file}: column {format_column_names(labels)} is left out, since the job learns without labels; "
            "list it in data.features if it is a feature"
        )
    return [name for name in names if name not in labels]


def usual_label_position(header: tuple[str, ...]) -> int | None:
    names = [name.lower() for name in header]
    return next((names.index(name) for name in LABEL_COLUMNS if name in names), None)


def select_all_columns(header: tuple[str, ...], label: int | None) -> ColumnSelection:
    """Take every column but the label as a feature, in file order, even one that is unnamed or holds ids."""
    return ColumnSelection(
        label, {column: index for column, index in all_column_positions(header).items() if index != label}
    )


def find_id_column(file: Path, positions: dict[str, int], label: str, options: LoadOptions) -> str | None:
    """Return the id column's name, or None. Raise `DataError` if the job names one that is missing or in use."""
    if options.id is None:
        unused_columns = (column for column in positions if column not in (label, *options.features))
        return next((column for column in unused_columns if column.lower() == DEFAULT_ID_COLUMN), None)
    if options.id not in positions:
        raise _unknown_column_error(file, options.id, "data.id", positions)
    if options.id in (label, *options.features):
        raise DataError(
            public(f"data.id names {options.id}, which is {'the label' if options.id == label else 'in data.features'}")
        )
    return options.id


def find_label_column(file: Path, columns: list[str], requested_label: str | None) -> str:
    """Return the name of the label column. Raise `DataError` if it is missing or ambiguous."""
    if requested_label is not None:
        if requested_label not in columns:
            raise _unknown_column_error(file, requested_label, "data.label", columns)
        return requested_label
    candidates = [column for column in columns if column.lower() in LABEL_COLUMNS]
    if not candidates:
        raise AmbiguousDataError(
            f"{file} has no label column; set data.label in the job file, "
            f"or name one of its columns {', '.join(LABEL_COLUMNS)} (found: {format_column_names(columns)})",
            "the table has no label column; set data.label in the job file, "
            f"or name one of its columns {', '.join(LABEL_COLUMNS)}",
        )
    if len(candidates) > 1:
        raise AmbiguousDataError(
            f"{file}: the label may be {' or '.join(candidates)}; "
            "set data.label, and data.ignore for what must not be a feature",
            "several columns may be the label; set data.label, and data.ignore for what must not be a feature",
        )
    if candidates[0].lower() == "y" and len(columns) > 2 and "x" in map(str.lower, columns):
        raise AmbiguousDataError(
            f"{file}: {candidates[0]} may be the label, or a coordinate beside x; set data.label (columns: "
            f"{format_column_names(columns)})",
            "column y may be the label, or a coordinate beside x; set data.label",
        )
    return candidates[0]


def _unknown_column_error(file: Path, name: str, key: str, found: Iterable[str]) -> DataError:
    """`name` comes from the job, so it may leave the node."""
    return DataError(
        f"{file} has no column {name}, which {key} names (found: {format_column_names(found)})",
        f"the table has no column {name}, which {key} names",
    )


def format_column_names(columns: Iterable[str], max_names: int = 8) -> str:
    """Format the first few names for a message."""
    # A quoted value keeps its closing quote, by which it is found and masked before it leaves the node.
    names = [name[:39].rstrip("\\") + name[0] if name[40:] and name[0] in "'\"" else name[:40] for name in columns]
    return ", ".join(names[:max_names]) + (f" and {len(names) - max_names} more" if len(names) > max_names else "")
