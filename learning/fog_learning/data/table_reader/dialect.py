"""How lines of text are split into fields, and which separator a file has."""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterator
from itertools import chain, islice
from typing import Final

from fog_learning.data.table_reader.layout import Row, filled, is_comment, usual_width
from fog_learning.data.table_reader.spelling import is_number, is_value

SPACE: Final = " "
"""As a separator: any run of spaces and tabs."""
SEPARATORS: Final = {"\t": "tabs", ";": "semicolons", "|": "vertical bars", ",": "commas"}
"""Those that are tried. Of two that fit equally the earlier is taken, since commas also stand in numbers and sentences."""
_COMMA_NUMBER: Final = re.compile(r"[+-]?\d+(,\d+)?")


class OpenQuote(Exception):
    """The lines end inside a quoted field."""

    def __init__(self, at: int) -> None:
        self.at = at
        """Which of the lines begins the row."""


def split(lines: list[str], first: int, separator: str) -> Iterator[tuple[Row, int]]:
    """(row, number of its lines) of lines without their ends, of which the first has the number `first`. OpenQuote after the last whole row."""
    at = 0
    while at < len(lines):
        line, used = lines[at], 1
        if separator == SPACE:
            line = line.strip().replace("\t", " ")
        if '"' not in line or (line.startswith(("# ", "// ")) and line.count('"') % 2):
            fields = line.split(None if separator == SPACE else separator)
        else:
            following = (lines[below] + "\n" for below in range(at + 1, len(lines)))
            reader = csv.reader(chain([line + "\n"], following, [""]), delimiter=separator, skipinitialspace=True)
            try:
                fields = next(reader)
            except csv.Error:  # the field is longer than any real one
                raise OpenQuote(at) from None
            used = reader.line_num
            if at + used > len(lines):
                raise OpenQuote(at)
        yield Row(first + at, fields), used
        at += used


def first_rows(lines: list[str], first: int, separator: str) -> list[Row]:
    """Enough rows to tell the layout. A row with an open quote ends them."""
    rows: list[Row] = []
    fields = 0
    try:
        for row, _ in split(lines, first, separator):
            if row.fields and row.fields != [""]:
                rows.append(row)
                fields += len(row.fields)
            if len(rows) >= 300 or (fields > 20_000 and len(rows) >= 8):
                break
    except OpenQuote as quote:
        if not rows:
            rows.append(Row(first + quote.at, lines[quote.at].split(separator)))
    return rows


def find_separator(lines: list[str], expected: Collection[str]) -> str:
    """The separator that gives the most rows of one width, and then the most values."""
    merits: dict[str, tuple[int, int, int]] = {}
    for separator in (*SEPARATORS, SPACE):
        if separator == SPACE and merits:
            break
        if not any(separator in line for line in lines):
            continue
        rows = filled(first_rows(lines, 1, separator))
        width = usual_width(rows)
        if width < 2:
            if any(len(row.fields) > 1 for row in rows[:1]) and separator == "," and not is_comment(rows[0].fields[0]) and len(rows) < 4:
                merits[separator] = (0, 0, 0)
            continue
        fitting = [row.fields for row in rows if len(row.fields) == width or (len(row.fields) == width - 1 > 1)]
        values = sum(map(is_value, islice(chain.from_iterable(fitting[-5:]), 500)))
        named = max(len(set(expected).intersection(row.fields)) for row in rows) if expected else 0
        if separator == SPACE:
            several = all(sum(map(is_number, fields)) > 1 for fields in fitting[-1:]) or (values and len(fitting) == len(rows))
            if not several or is_value(" ".join(fitting[-1])) or any(line.strip() in expected for line in lines[:1]):
                continue
        elif separator == "," and len(rows[0].fields) == 1 and all(_COMMA_NUMBER.fullmatch(",".join(row.fields)) for row in rows[1:]):
            return ";"  # one column with decimal commas
        merits[separator] = (named, len(fitting), values)
    return max(merits, key=merits.__getitem__, default=",")
