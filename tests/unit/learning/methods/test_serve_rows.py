"""Property tests of rows in transit: their outcomes, and their values in each coding."""

from __future__ import annotations

from typing import Any

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from fog_common.wire.serving.deployment import TensorSpec
from fog_learning.serving.inference.segments import pack_rows, unpack_rows
from fog_learning.serving.inference.split_messages import ROW_NOT_FINITE, ROW_PENDING, RowOutcomes

Row = tuple[int, bytes]
ROW = st.just((ROW_PENDING, b"")) | st.tuples(
    st.integers(ROW_PENDING + 1, ROW_NOT_FINITE), st.binary(min_size=2, max_size=2)
)
VALUES = (
    st.floats(width=32)
    | st.integers(-1, 256).map(float)
    | st.floats(-8, 8, width=32)
    | st.floats(2.0**127, width=32, allow_infinity=False)
)
TABLES = arrays(np.float32, st.tuples(st.integers(1, 3), st.integers(1, 4)), elements=VALUES)


def outcomes_of(rows: list[Row]) -> RowOutcomes:
    return RowOutcomes(bytes(end for end, _ in rows), b"".join(scores for _, scores in rows))


def round_trip(rows: Any, activations: Any) -> Any:
    tensor, sent = TensorSpec("x", "FP32", (-1, rows.shape[1])), pack_rows(rows, activations)
    assert sent.fits(tensor)
    return unpack_rows(sent, tensor)


@given(st.lists(st.tuples(ROW, ROW), max_size=8))
def test_merging_keeps_the_first_outcome_of_each_row(pairs: list[tuple[Row, Row]]) -> None:
    first, later = (
        outcomes_of([one for one, _ in pairs]),
        outcomes_of([other for one, other in pairs if one[0] == ROW_PENDING]),
    )
    joined = first.merge(later, 2)
    assert joined == outcomes_of([other if one[0] == ROW_PENDING else one for one, other in pairs]) and joined.fits(2)


@given(st.lists(st.lists(ROW, max_size=3), max_size=5))
def test_each_request_gets_its_own_rows(requests: list[list[Row]]) -> None:
    assert outcomes_of([row for rows in requests for row in rows]).split(map(len, requests), 2) == list(
        map(outcomes_of, requests)
    )


@settings(deadline=None)
@given(TABLES, st.sampled_from([None, "float32"]))
def test_inputs_and_float32_lose_nothing(rows: Any, activations: Any) -> None:
    assert np.array_equal(round_trip(rows, activations), rows, equal_nan=True)


@settings(deadline=None)
@given(TABLES, st.sampled_from(["float16", "int8"]))
def test_activations_are_rounded_by_at_most_half_a_step_and_stay_finite(rows: Any, activations: str) -> None:
    exact, decoded = rows.astype(np.float64), round_trip(rows, activations)
    if not np.isfinite(rows).all():
        assert np.array_equal(decoded, rows, equal_nan=True)
    elif activations == "float16":
        assert np.allclose(decoded, exact, 2**-11, 2**-25)
    else:
        assert (
            abs(decoded - exact)
            <= np.ptp(exact, axis=1, keepdims=True) / 509 + 1e-6 * abs(exact).max(axis=1, keepdims=True) + 1e-37
        ).all()
