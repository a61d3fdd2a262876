"""The section `data.format` of a job file: how the files of a table are written."""

from __future__ import annotations

from msgspec import Struct


class TableFormat(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How the files of a table are written. Whatever is left out is inferred from each file."""

    header: bool | None = None
    """Whether the first row of the table holds the names of the columns."""
