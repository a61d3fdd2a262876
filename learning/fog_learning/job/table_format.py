"""The section `data.format` of a job file: how the files of a table are written."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from fog_common.wire.data.conventions import MAX_MISSING_MARKS, MissingMark
from fog_common.wire.types import StrictStruct


class TableFormat(StrictStruct, omit_defaults=True):
    """How the files of a table are written. Whatever is left out is inferred from each file."""

    header: bool | None = None
    """Whether the first row of the table holds the names of the columns."""
    separator: Literal[",", ";", "|", ":", "\t", "tab", "space"] | None = None
    """The character between the fields of a row. `space` stands for any run of spaces and tabs."""
    decimal: Literal[".", ","] | None = None
    """The decimal mark. The other of the two may then group thousands."""
    encoding: Annotated[str, Meta(min_length=1, max_length=40)] | None = None
    """The encoding of the text, such as `utf-8`, `utf-16`, `windows-1250` or `shift_jis`. A byte order mark in the file
    takes precedence.
    """
    skip_rows: Annotated[int, Meta(ge=0, le=10_000)] | None = None
    """The number of lines above the table, empty ones included."""
    sheet: Annotated[str, Meta(min_length=1, max_length=100)] | None = None
    """The name of the sheet to read from a workbook. It is needed if several sheets hold data."""
    day_first: bool | None = None
    """Whether a date such as `01/02/2026` begins with the day or with the month. It is needed if no date in the column
    shows that.
    """
    time_format: Annotated[str, Meta(min_length=2, max_length=100)] | None = None
    """The spelling of timestamps in the codes of `strptime`, such as `%Y%m%d %H%M`, for one that is not recognised."""
    not_missing: tuple[str, ...] = ()
    """Words such as `NA` that are real classes, ids or values of a text column, and do not mark a missing value.
    Letter case is ignored.
    """
    multiline: bool = False
    """Whether a quoted field that spans several lines is read as one value even if those lines look like rows of the
    table. By default such a file is refused, because a stray quote is the likely cause.
    """
    missing: Annotated[tuple[float | MissingMark, ...], Meta(max_length=MAX_MISSING_MARKS)] = ()
    """Further marks of a missing value, such as a sensor's error codes: `[-9999, ERR]`. They hold for all columns,
    and the model remembers them.
    """

    @property
    def missing_marks(self) -> tuple[str, ...]:
        """The entries of `missing` as text."""
        return tuple(mark if isinstance(mark, str) else repr(mark).removesuffix(".0") for mark in self.missing)
