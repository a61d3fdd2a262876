"""Fits fogctl's tables and text into the width of a terminal without splitting words.

All widths are in characters.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

Cells = Sequence[Sequence[str]]
"""The rows of a table, starting with the names of the columns."""
COLUMN_GAP: Final = 2
MIN_PROSE_WIDTH: Final = 28
"""The width below which a column of text is not shortened. Narrower columns hold names and numbers, which must stay
intact.
"""
_WORD: Final = re.compile(
    r" *(?:`[^`]{1,56}`|`(?:sudo|fog)[^`]*'[^`]*`|\d (?:%|[µm]?s|min|h|[mk]?J|W|[KMGT]i?B|k?B)(?!\w)|[^ ])+"
)
"""A word with the spaces before it. A short `command`, one with quotes and a number with its unit are one word."""


def fit_table(table: Cells, width: int, optional_columns: Sequence[str] = ()) -> tuple[Cells, list[str]]:
    """Fit a table into `width` with one line for each row. Return it with the names of the columns that had no room.

    Long texts are shortened first. If that is not enough, columns are dropped: empty ones, then `optional_columns` in
    their order, then the rest from the right. The first column always stays. An optional column of long texts is
    dropped before any text is shortened.
    """
    names = table[0]
    columns = list(zip(*table, strict=True))
    # By column index. A column is dropped by removing it from here.
    widths = {i: max(map(len, column)) for i, column in enumerate(columns)}
    # Shortening to width 0 gives the shortest form of a cell, which keeps only its first word.
    min_widths = {
        i: min(widths[i], max(MIN_PROSE_WIDTH, *(len(shorten_text(cell, 0)) for cell in columns[i]))) for i in widths
    }
    empty_columns = [i for i in widths if i > 0 and {*columns[i][1:]} <= {"", "-"}]
    drop_order = (
        *reversed(empty_columns),
        *(names.index(name) for name in optional_columns if name in names),
        *range(len(names) - 1, 0, -1),
    )
    for i in drop_order:
        is_optional_prose = names[i] in optional_columns and widths.get(i, 0) > MIN_PROSE_WIDTH
        needed_widths = widths if is_optional_prose else min_widths
        if _table_width([needed_widths[column] for column in widths]) > width:
            widths.pop(i, None)
    # Take the remaining excess from the widest columns, one character at a time.
    excess = _table_width(list(widths.values())) - width
    for _ in range(excess):
        if shrinkable := [i for i in widths if widths[i] > min_widths[i]]:
            widths[max(shrinkable, key=widths.__getitem__)] -= 1
    hidden_names = [name for i, name in enumerate(names) if i not in widths and i not in empty_columns]
    return [[shorten_text(row[i], column_width) for i, column_width in widths.items()] for row in table], hidden_names


def split_table(table: Cells, width: int) -> list[Cells]:
    """Split a wide table into several that fit `width`, without losing any cell.

    Each part repeats the first columns that identify a row, up to three. Parts after the first leave out the rows for
    which they have no values.
    """
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    key_column_count = next(
        (count for count in (1, 2, 3) if len({tuple(row[:count]) for row in table}) == len(table)), 1
    )
    groups: list[list[int]] = [[]]
    for i in range(key_column_count, len(widths)):
        candidate_columns = (*range(key_column_count), *groups[-1], i)
        if groups[-1] and _table_width([widths[column] for column in candidate_columns]) > width:
            groups.append([])
        groups[-1].append(i)
    return [
        [
            [*row[:key_column_count], *(row[i] for i in group)]
            for row in table
            if group is groups[0] or any(row[i] for i in group)
        ]
        for group in groups
    ]


def shorten_text(text: str, width: int) -> str:
    """Keep the words that fit, or at least the first, and replace the rest with ' …'."""
    if len(text) <= width:
        return text
    first, *rest = _fill_lines(text, width - 2)
    return f"{first.rstrip(',;:')} …" if rest else first


def wrap_line(line: str, width: int) -> list[str]:
    """Break a line between words, and indent the continuation lines.

    In a table's row they are aligned with the last cell, provided that this leaves half the width.
    """
    if len(line) <= width:
        return [line]
    indent = len(line) - len(line.lstrip(" "))
    last_cell_start = line.rfind(" " * COLUMN_GAP, indent) + COLUMN_GAP
    hanging_indent = last_cell_start if COLUMN_GAP <= last_cell_start <= width // 2 else indent + COLUMN_GAP
    first, *rest = _fill_lines(line, width, hanging_indent)
    return [first, *(" " * hanging_indent + text for text in rest)]


def _fill_lines(text: str, width: int, hanging_indent: int = 0) -> list[str]:
    """Fill lines with words. Every line but the first is shorter by `hanging_indent`."""
    lines = [""]
    for word in _WORD.findall(text):
        line_width = width - hanging_indent if len(lines) > 1 else width
        if lines[-1] and len(lines[-1]) + len(word) > line_width:
            lines.append(word.lstrip(" "))
        else:
            lines[-1] += word
    return lines


def _table_width(widths: Sequence[int]) -> int:
    return sum(widths) + COLUMN_GAP * (len(widths) - 1)
