"""Formats the values of one output tensor of a model, given as nested lists, as a few lines for the terminal."""

from __future__ import annotations

from collections.abc import Iterator
from math import isfinite, prod
from typing import Any, Final

from fog_common.wire.text import printable

MAX_COLUMNS: Final = 10
MAX_LINES: Final = 10
"""The most rows of a matrix that are printed."""


def shape_of(values: Any) -> list[int]:
    """Return the shape of nested lists. A single value has the shape []."""
    if not isinstance(values, list):
        return []
    return [len(values), *(shape_of(values[0]) if values else ())]


def value_lines(values: Any) -> list[str]:
    """Format a vector as one line, and a matrix as one line for each of its first rows.

    Anything wider than MAX_COLUMNS is summarised by its first values and its range.
    """
    shape = shape_of(values)
    if not prod(shape):
        return ["none"]
    column_count = shape[-1] if shape else 1
    if len(shape) <= 2 and column_count <= MAX_COLUMNS:
        rows = values if len(shape) == 2 else [[*_flatten(values)]]
        more = [f"… and {len(rows) - MAX_LINES} more"] if len(rows) > MAX_LINES else []
        return [", ".join(map(_format_value, row)) for row in rows[:MAX_LINES]] + more
    flat = [*_flatten(values)]
    if len(flat) <= MAX_COLUMNS:
        return [", ".join(map(_format_value, flat))]
    finite_values = [value for value in flat if not isinstance(value, str) and isfinite(value)]
    range_text = (
        f" (min {_format_value(min(finite_values))}, max {_format_value(max(finite_values))})" if finite_values else ""
    )
    return [f"{', '.join(map(_format_value, flat[:4]))}, …{range_text}"]


def is_shortened(lines: list[str]) -> bool:
    """Whether these lines from `value_lines` leave out some values."""
    return "…" in lines[-1]


def _flatten(values: Any) -> Iterator[Any]:
    if not isinstance(values, list):
        yield values
    elif values and isinstance(values[0], list):
        for inner in values:
            yield from _flatten(inner)
    else:
        yield from values


def _format_value(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.5g}"
    return printable(value, 60) if isinstance(value, str) else str(value).lower()  # true and false, as in JSON
