"""The result of reading a node's data files: a table in memory, with typed columns and each row's place in its file."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeAlias

from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import ColumnKind

if TYPE_CHECKING:
    import numpy as np

    Array: TypeAlias = np.ndarray[Any, Any]


@dataclass(frozen=True, slots=True)
class Column:
    """The values of one column. Its kind is `number`, `boolean`, `time` or `word`, which is categorical text."""

    kind: ColumnKind
    values: Array
    """One value per row.

    Words are int32 indices into `words`, with -1 if missing. All other kinds are float64, with NaN if missing. A
    boolean is 0 or 1, and a time is in seconds since 1970 in UTC.
    """
    words: tuple[str, ...] = ()
    """The distinct words, stripped of surrounding white space."""
    missing_markers: tuple[str, ...] = ()
    """The texts in a word column, such as `NA`, that were treated as missing values."""
    conventions: TableConventions = field(default=TableConventions())
    """How a column of times was read, where its texts allowed several ways."""
    is_local: bool = False
    """Whether a column of times names no zone, so that its seconds count as if the local clock showed UTC."""

    @property
    def missing(self) -> Array:
        """The boolean mask of the rows whose field is empty or holds a marker such as `#N/A`."""
        if self.kind == "word":
            return self.values < 0
        return self.values != self.values  # true only for NaN, and needs no import of numpy


@dataclass(frozen=True, slots=True)
class Table:
    """Some columns of all rows of one or more files."""

    rows: int
    columns: dict[int, Column]
    """The columns, keyed by their position among all columns of the first file."""
    locate_row: Callable[[int], str]
    """Describes where a row is for use in messages, such as 'data.csv, line 11'."""
    notes: tuple[str, ...] = ()
    """Notes for the user about what was inferred or skipped."""
