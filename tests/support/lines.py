"""Counts executed lines of Python, so that tests can check how work grows with a fleet's size without timing it."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any


@contextmanager
def lines_by_file(*folders: str) -> Iterator[Counter[str]]:
    """Count the lines that run inside the `with` block, for each file whose path contains one of `folders`."""
    lines = Counter[str]()
    previous_tracer = sys.gettrace()
    is_traced: dict[str, bool] = {}

    def count(frame: FrameType, *event: Any) -> Any:
        lines[frame.f_code.co_filename] += 1
        return count

    def enter(frame: FrameType, *event: Any) -> Any:
        file = frame.f_code.co_filename
        if file not in is_traced:
            is_traced[file] = any(folder in file for folder in folders)
        return count if is_traced[file] else None

    sys.settrace(enter)
    try:
        yield lines
    finally:
        sys.settrace(previous_tracer)


def superlinear_files(small_counts: Counter[str], large_counts: Counter[str], factor: float) -> dict[str, float]:
    """Return the files whose work per node grows more than 1.3-fold from a small to a large fleet, with that growth.

    `factor` is the ratio of the two numbers of nodes. Files that run at most 200 lines in the small fleet are ignored.
    """
    return {
        file: large_counts[file] / factor / lines
        for file, lines in small_counts.items()
        if lines > 200 and large_counts[file] > 1.3 * factor * lines
    }
