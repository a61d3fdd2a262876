"""Writes Markdown for the generated reference pages that reads the same in MkDocs, on a code host and in a terminal."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence


def escape_text(text: str) -> str:
    """Join text into one line, and escape the Markdown characters outside its code spans."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.split()))
    return "".join(
        part if part.startswith("`") else re.sub(r"([*\[\]])", r"\\\1", part).replace("<", "&lt;") for part in parts
    )


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table, or '' without rows."""
    lines = ["| " + " | ".join(map(_escape_cell, row)) + " |" for row in rows]
    return "\n".join([f"| {' | '.join(columns)} |", "|---" * len(columns) + "|", *lines]) if lines else ""


def _escape_cell(cell: str) -> str:
    """Escape the bars. MkDocs would show the backslash inside a code span, so the span is closed around each bar."""
    parts = cell.split("`")  # those at odd positions lie inside code spans
    return "`".join(part.replace("|", "`\\|`" if index % 2 else "\\|") for index, part in enumerate(parts))
