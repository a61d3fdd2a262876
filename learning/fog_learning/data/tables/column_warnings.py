"""Warn about the columns of a table that only count.

Such columns are named and not left out, because all nodes of a job must agree on the columns, and each sees other rows.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Final

from fog_common.disclosure import Problem
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.data.tables.counters import find_counters
from fog_learning.data.tables.reader.table import Column

_MAX_COLUMNS_SHOWN: Final = 6


def column_warnings(location: object, columns: Mapping[str, Column], label: str | None = None) -> list[str]:
    """Return at most one note, which ends in its remedy.

    Args:
        location: The file or folder, for the notes.
        columns: The columns by name, with their rows in the order of the file, or of group and time.
        label: The name of a regression's label, if it is among `columns`. It may count, as a remaining life does.
    """
    numbers = {name: column.values for name, column in columns.items() if column.kind == "number" and name != label}
    notes = [f"{location}: {_describe_counters(counters)}"] if (counters := find_counters(numbers)) else []
    return [Problem(note, unsealed=note) for note in notes]


def _describe_counters(names: list[str]) -> str:
    subject, pronoun = ("column {} seems", "it") if len(names) == 1 else ("the columns {} seem", "them")
    return (
        f"{subject.format(format_column_names(names, _MAX_COLUMNS_SHOWN))} to count rows, time or a total, so later rows will "
        f"look unlike all that the model has seen; leave {pronoun} out with "
        f"data.ignore: [{', '.join(map(_as_yaml, names[:_MAX_COLUMNS_SHOWN]))}]"
    )


def _as_yaml(name: str) -> str:
    """Write a column's name so that it can be pasted into a list in a job file."""
    is_plain = re.fullmatch(r"[^\W\d]\w*", name) and not re.fullmatch(r"(?i)yes|no|on|off|true|false|null", name)
    return name if is_plain else json.dumps(name[:100], ensure_ascii=False)
