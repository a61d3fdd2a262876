"""Defines the tiers of the test suite, and how many cases of a parametrised test each tier runs.

Each tier includes the one before it. `check` leaves out tests that are marked `thorough` or `slow`, `test` leaves out
those marked `slow`, and `chaos` runs everything.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import pytest

EXCLUDED_MARKS: Final = {"check": {"thorough", "slow"}, "test": {"slow"}, "chaos": set()}
"""The marks of the tests that each tier leaves out."""
_EXAMPLE_SHARE: Final = {"check": 0.1, "test": 0.25, "chaos": 1.0}
_MIN_EXAMPLES: Final = 10

tier = "test"
"""The tier that runs; tests/conftest.py sets it from `--tier` before any test is collected."""


def tiered_cases(values: Iterable[Any], check_count: int, test_count: int | None = None) -> list[Any]:
    """Return the cases that the running tier takes, for `pytest.mark.parametrize`.

    Args:
        values: All cases, the most informative ones first. A tuple holds the values of several parameters.
        check_count: How many of them `check` takes. The others are marked `thorough`.
        test_count: How many of them `test` takes, or None for all. The others are marked `slow`.
    """
    cases: list[Any] = []
    for index, value in enumerate(values):
        marks = []
        if index >= check_count:
            marks.append("thorough")
        if test_count is not None and index >= test_count:
            marks.append("slow")
        # Keep the first case, to be deselected later, because pytest reports a test without cases as skipped.
        if cases and EXCLUDED_MARKS[tier].intersection(marks):
            break
        arguments = value if isinstance(value, tuple) else (value,)
        cases.append(pytest.param(*arguments, marks=[getattr(pytest.mark, mark) for mark in marks]) if marks else value)
    return cases


def example_count(max_examples: int) -> int:
    """Return how many examples hypothesis draws in the running tier, if it draws `max_examples` in `chaos`."""
    return min(max_examples, max(_MIN_EXAMPLES, round(max_examples * _EXAMPLE_SHARE[tier])))
