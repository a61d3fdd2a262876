"""Tell whether a `.dat` or `.log` file holds a table, as a logger's does, and not binary data or prose."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Final

from fog_learning.data.errors import DataError
from fog_learning.data.tables.reader.field_values import is_missing, is_number, is_typed_value
from fog_learning.data.tables.reader.header_detection import find_layout, is_comment, non_empty_rows
from fog_learning.data.tables.reader.text import read_first_lines
from fog_learning.job.table_format import TableFormat

_LOGGER_NAME: Final = re.compile(r".+(\.dat|\.log)(?:[.-]\d[\d_-]*)?(\.gz)?")
"""Also matches the names of rotated logs, such as `a.log.1` and `a.log-20260314.gz`."""
_CONTROL_CHARACTER: Final = re.compile(r"[\x01-\x08\x0e-\x19\x1b-\x1f]")
"""Leaves out NUL and the end-of-file mark of DOS, which the reader skips."""


def logger_suffix(file: Path) -> str:
    """Return `.dat`, `.log`, `.dat.gz` or `.log.gz` for a file that may hold a table, or else an empty string."""
    match = _LOGGER_NAME.fullmatch(file.name.lower())
    return match[1] + (match[2] or "") if match else ""


def holds_table(file: Path, format: TableFormat = TableFormat()) -> bool:
    """Whether a file begins as a table: rows of equal width that have a header or are mostly numbers, or JSON Lines."""
    from fog_learning.data.tables.reader.delimited import configured_separator, find_separator, sample_rows

    lines = _first_lines(file, format)
    if not lines or len(_CONTROL_CHARACTER.findall("".join(lines))) > 2 + len(lines) // 20:
        return False
    if _is_json_object(lines[0]):
        return True
    sample = sample_rows(lines, 1, configured_separator(format) or find_separator(lines, ()))
    try:
        layout = find_layout(str(file), sample, format, ())
    except DataError:
        return False
    rows = [
        row.fields
        for row in non_empty_rows(sample)
        if row.line >= layout.first_data_line and not is_comment(row.fields[0])
    ]
    width = len(layout.names)
    full_rows = [fields for fields in rows if len(fields) >= width and not any(fields[width:])]
    if 3 * len(full_rows) < 2 * len(rows) or not full_rows:
        return False
    values = [field for field in full_rows[len(full_rows) // 2] if not is_missing(field)]
    if layout.names_certain:
        return True
    return any(map(is_number, values)) and 3 * sum(map(is_typed_value, values)) >= 2 * len(values)


def holds_json_lines(file: Path, format: TableFormat) -> bool:
    """Whether the first line of a file is a JSON object."""
    return any(map(_is_json_object, _first_lines(file, format)[:1]))


def _first_lines(file: Path, format: TableFormat) -> list[str]:
    """Return the first lines below `skip_rows` that are not empty, or none if the file is not readable text."""
    try:
        return [line for line in read_first_lines(file, format) if line.strip()]
    except DataError:
        return []


def _is_json_object(line: str) -> bool:
    try:
        return line.lstrip().startswith("{") and bool(json.loads(line))
    except (ValueError, RecursionError):
        return False
