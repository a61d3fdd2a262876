"""A table in memory: typed columns, and the place of each row in its file."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fog_common.wire.data.inputs import ColumnKind

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]


@dataclass(frozen=True, slots=True)
class Column:
    """The values of one column."""

    kind: ColumnKind
    values: Array
    """(rows,). Of words: int32 positions in `words`, -1 if missing. Otherwise float64, NaN if missing; a boolean is 0 or 1, and a time is in
    seconds since 1970 in UTC."""
    words: tuple[str, ...] = ()
    """Each once, without the white space around it."""
    missing_markers: tuple[str, ...] = ()
    """Of words: the texts, such as `NA`, that were taken for missing values."""

    @property
    def missing(self) -> Array:
        """bool (rows,): the field is empty, or holds a mark such as `#N/A`."""
        return self.values < 0 if self.kind == "word" else self.values != self.values


@dataclass(frozen=True, slots=True)
class Table:
    """Some columns of all rows of one or more files."""

    rows: int
    columns: dict[int, Column]
    """By their places in `TableFiles.names`."""
    locate_row: Callable[[int], str]
    """Row -> its place for a person, such as 'data.csv, line 11'."""
    notes: tuple[str, ...] = ()
    """Sentences for a person about what was inferred or left out."""
