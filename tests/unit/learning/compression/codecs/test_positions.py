"""Sets of positions: each form is read back, the shortest is chosen, and hostile ones are refused."""

from __future__ import annotations

from math import lgamma, log
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.errors import WireError
from fog_learning.compression.codecs.fields import FieldReader, write_varint
from fog_learning.compression.codecs.positions import BITMAP, RICE, VARINTS, read_positions, write_positions


def form_of(positions: Any, size: int) -> int:
    """Return the form in which the positions are written, and check that they are read back."""
    content = write_positions(np.array(positions, np.int64), size)
    reader = FieldReader(content)
    assert np.array_equal(read_positions(reader, size, len(positions)), positions)
    reader.require_end()
    return content[len(write_varint(len(positions))) :][0] if 0 < len(positions) < size else -1


@given(st.lists(st.integers(1, 3) | st.integers(1, 300) | st.integers(1, 2**31), max_size=40), st.integers(0, 9))
def test_any_set_of_positions_survives_a_round_trip(steps: list[int], behind: int) -> None:
    form_of(np.cumsum(steps, dtype=np.int64) - 1, sum(steps) + behind)


def test_each_form_is_chosen_where_it_is_the_shortest() -> None:
    assert form_of(range(1, 4000, 2), 4000) == BITMAP
    assert form_of([*range(100), 9_999_999], 10_000_000) == VARINTS
    assert form_of(range(20, 2100, 21), 2100) in (RICE + 3, RICE + 4)


@pytest.mark.parametrize("fraction", [1 / 2000, 1 / 400, 1 / 100, 1 / 20, 0.1, 0.2, 0.3, 0.38, 0.5])
def test_random_positions_cost_at_most_5_percent_more_than_their_entropy(fraction: float) -> None:
    size = 400_000
    positions = np.flatnonzero(np.random.default_rng(0).random(size) < fraction)
    bound = (lgamma(size + 1) - lgamma(len(positions) + 1) - lgamma(size - len(positions) + 1)) / log(2)
    assert bound <= 8 * len(write_positions(positions, size)) <= 1.05 * bound


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ("04 00 0f00", "count of positions is more than 3"),
        ("ffffffffffffffffff01", "count of positions is more than 3"),
        ("808080808080808080", "count of positions is more than 3"),
        ("01 40", "form of the positions"),
        ("02 00 0700", "2 positions are announced, 3 are there"),
        ("01 00 0010", "bits are set after the last code"),
        ("01 00 01", "needs 2 bytes, 1 are left"),
        ("02 01 02 0506", "beyond the 12 values"),
        ("02 01 03 808000", "length of the gaps"),
        ("02 01 02 8000", "2 positions are announced, 1 are there"),
        ("01 02 02 0010", "beyond the 12 values"),
        ("01 05 01 02 04", "beyond the 12 values"),
        ("01 02 7f", "length of the gaps"),
    ],
)
def test_hostile_positions_are_refused(content: str, reason: str) -> None:
    with pytest.raises(WireError, match=reason):
        read_positions(FieldReader(bytes.fromhex(content)), 12, 3)


@pytest.mark.parametrize("gaps", ["80 80 01 00", "00 00 80"])
def test_a_gap_that_is_too_long_or_has_no_end_is_refused(gaps: str) -> None:
    content = bytes.fromhex(gaps)
    with pytest.raises(WireError, match="too long or has no end"):
        read_positions(FieldReader(bytes([2, VARINTS, len(content)]) + content), 1000, 3)
