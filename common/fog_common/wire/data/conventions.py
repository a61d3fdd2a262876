"""What a model remembers of how its training tables were written, so that later tables are read in the same way."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from contextlib import suppress
from math import isnan
from typing import Annotated, Final

from msgspec import Meta, Struct

MAX_MISSING_MARKS: Final = 32
MissingMark = Annotated[str, Meta(min_length=1, max_length=40)]


class TableConventions(Struct, frozen=True, omit_defaults=True):
    """The spelling of times and missing values in a table. A field is empty if the table left nothing to decide."""

    day_first: bool | None = None
    """Whether a date such as `01/02/2026` begins with the day."""
    time_format: Annotated[str, Meta(max_length=100)] = ""
    """The spelling of the times in the codes of `strptime`."""
    missing: Annotated[tuple[MissingMark, ...], Meta(max_length=MAX_MISSING_MARKS)] = ()
    """The job's further marks of a missing value, such as a sensor's error code."""

    def __bool__(self) -> bool:
        return self != TableConventions()

    @property
    def missing_numbers(self) -> tuple[float, ...]:
        """The marks that are numbers, and what each becomes in a file or a client that holds it as float32."""
        numbers = []
        for mark in self.missing:
            with suppress(ValueError):
                numbers.append(float(mark.replace(",", ".")))
        numbers = [number for number in numbers if not isnan(number)]
        rounded = [struct.unpack("f", struct.pack("f", number))[0] for number in numbers if abs(number) < 1e38]
        return tuple(dict.fromkeys((*numbers, *rounded)))


def common_conventions(conventions: Iterable[TableConventions]) -> TableConventions:
    """Merge the conventions of several columns or nodes. A field on which they disagree stays empty."""
    conventions = list(conventions)
    orders = {entry.day_first for entry in conventions} - {None}
    time_formats = {entry.time_format for entry in conventions} - {""}
    missing_marks = {entry.missing for entry in conventions} - {()}
    return TableConventions(
        orders.pop() if len(orders) == 1 else None,
        time_formats.pop() if len(time_formats) == 1 else "",
        missing_marks.pop() if len(missing_marks) == 1 else (),
    )
