"""The tiers of the suite, and how many cases of a campaign each of them runs.

A tier runs all that the tier before it runs. `check` leaves out what is marked `thorough` or `slow`, `test` what is marked `slow`, and `chaos` nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import pytest

EXCLUDED_MARKS: Final = {"check": {"thorough", "slow"}, "test": {"slow"}, "chaos": set()}
"""Tier -> the marks of the tests that it leaves out."""
_EXAMPLE_SHARE: Final = {"check": 0.1, "test": 0.25, "chaos": 1.0}
_MIN_EXAMPLES: Final = 10

tier = "test"
"""The tier that runs; tests/conftest.py sets it from `--tier` before any test is collected."""


def tiered_cases(values: Iterable[Any], check_count: int, test_count: int | None = None) -> list[Any]:
    """Return the values that the running tier takes, as parameters; a tuple holds the values of several names.

    Args:
        values: All cases, the most telling ones first.
        count: How many of them `check` takes. The others are marked `thorough`.
        most: How many of them `test` takes; None for all. The others are marked `slow`.
    """
    cases: list[Any] = []
    for index, value in enumerate(values):
        marks = ["thorough"] * (index >= check_count) + ["slow"] * (test_count is not None and index >= test_count)
        if cases and EXCLUDED_MARKS[tier].intersection(
            marks
        ):  # the first case stays to be deselected: pytest reports a test without cases as skipped
            break
        arguments = value if isinstance(value, tuple) else (value,)
        cases.append(pytest.param(*arguments, marks=[getattr(pytest.mark, mark) for mark in marks]) if marks else value)
    return cases


def example_count(max_examples: int) -> int:
    """Return how many examples hypothesis draws in the running tier, for a property of which `chaos` draws `most`."""
    return min(max_examples, max(_MIN_EXAMPLES, round(max_examples * _EXAMPLE_SHARE[tier])))
