"""Property tests of rows in transit: where they have exited, and their values in each coding."""

from __future__ import annotations

from typing import Any

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from fog_common.wire.serving.deployment import TensorSpec
from fog_learning.serving.inference.packing import pack_tensor, unpack_tensor
from fog_learning.serving.inference.segments import with_exited_rows

VALUES = (
    st.floats(width=32)
    | st.integers(-1, 256).map(float)
    | st.floats(-8, 8, width=32)
    | st.floats(2.0**127, width=32, allow_infinity=False)
)
TABLES = arrays(np.float32, st.tuples(st.integers(1, 3), st.integers(1, 4)), elements=VALUES)


def round_trip(rows: Any, activations: Any) -> Any:
    tensor, sent = TensorSpec("x", "FP32", (-1, rows.shape[1])), pack_tensor(rows, activations)
    assert sent.fits(tensor)
    return unpack_tensor(sent, tensor)


@given(st.lists(st.integers(0, 3), min_size=1, max_size=8))
def test_each_row_gets_the_scores_of_the_place_where_it_has_ended(places: list[int]) -> None:
    """The places are three side heads and the last block."""
    ends, scores = np.array(places), np.arange(2.0 * len(places)).reshape(-1, 2)
    exits = [(ends[ends >= head] == head, scores[ends == head]) for head in range(3) if head in places]
    last = {"y": scores[ends == 3]} if 3 in places else {}
    assert np.array_equal(with_exited_rows(["y"], last, exits)[0], scores)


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


def test_a_token_with_huge_values_costs_the_others_no_precision_in_int8() -> None:
    tokens = np.random.default_rng(0).random((2, 3, 64), np.float32)
    tokens[:, 0] *= 1000
    spec, sent = TensorSpec("x", "FP32", (-1, -1, 64)), pack_tensor(tokens, "int8")
    assert sent.fits(spec) and abs(unpack_tensor(sent, spec) - tokens)[:, 1:].max() < 1 / 500
