"""Warn about numbers in a table that are not measurements: columns that only count, and error codes among readings.

Such columns are named and not left out, because all nodes of a job must agree on the columns, and each sees other rows.
The notes leave the node, so the only values that they quote are those in the fixed lists of `error_codes`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Final

from fog_common.disclosure import Problem
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.data.tables.counters import find_counters
from fog_learning.data.tables.error_codes import find_error_codes
from fog_learning.data.tables.reader.table import Column

_MAX_COLUMNS_SHOWN: Final = 6


def column_warnings(location: object, columns: Mapping[str, Column], label: str | None = None) -> list[str]:
    """Return at most one note about counters and one about error codes. Each ends in its remedy.

    Args:
        location: The file or folder, for the notes.
        columns: The columns by name, with their rows in the order of the file, or of group and time.
        label: The name of a regression's label, if it is among `columns`. It may count, as a remaining life does.
    """
    numbers = {name: column.values for name, column in columns.items() if column.kind == "number"}
    notes = []
    if counters := find_counters({name: values for name, values in numbers.items() if name != label}):
        notes.append(f"{location}: {_describe_counters(counters)}")
    if codes_by_column := find_error_codes(numbers):
        notes.append(f"{location}: {_describe_error_codes(codes_by_column)}")
    return [Problem(note, unsealed=note) for note in notes]


def _describe_counters(names: list[str]) -> str:
    subject, pronoun = ("column {} seems", "it") if len(names) == 1 else ("the columns {} seem", "them")
    return (
        f"{subject.format(format_column_names(names, _MAX_COLUMNS_SHOWN))} to count rows, time or a total, so later rows will "
        f"look unlike all that the model has seen; leave {pronoun} out with "
        f"data.ignore: [{', '.join(map(_as_yaml, names[:_MAX_COLUMNS_SHOWN]))}]"
    )


def _describe_error_codes(codes_by_column: Mapping[str, list[str]]) -> str:
    findings = [f"{' and '.join(codes[:3])} in column {name[:40]}" for name, codes in codes_by_column.items()]
    more = f" and {len(findings) - _MAX_COLUMNS_SHOWN} more" if len(findings) > _MAX_COLUMNS_SHOWN else ""
    all_codes = list(dict.fromkeys(code for codes in codes_by_column.values() for code in codes))
    return (
        f"what looks like an error code is read as a measurement ({', '.join(findings[:_MAX_COLUMNS_SHOWN])}{more}); "
        f"if it means no reading, set data.missing and data.format.missing: [{', '.join(all_codes[:8])}]"
    )


def _as_yaml(name: str) -> str:
    """Write a column's name so that it can be pasted into a list in a job file."""
    is_plain = re.fullmatch(r"[^\W\d]\w*", name) and not re.fullmatch(r"(?i)yes|no|on|off|true|false|null", name)
    return name if is_plain else json.dumps(name[:100], ensure_ascii=False)
