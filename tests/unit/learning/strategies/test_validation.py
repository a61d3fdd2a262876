"""NaN and infinity are detected at any position of an update, and never reach the sum."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_common.errors import OpError
from fog_learning.core.torch_weights import Weights
from fog_learning.strategies.update_checks import is_finite
from support.backends import backend_for, gridded
from support.few import example_count

SHARED = backend_for()
NOT_FINITE = (float("nan"), float("inf"), float("-inf"))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16])
def test_a_value_that_is_not_finite_is_found_at_every_place(dtype: torch.dtype):
    for size in (*range(1, 36), 1025):
        for filling in (0.0, 1.0, torch.finfo(dtype).max):
            tensor = torch.full((size,), filling, dtype=dtype).numpy()
            assert is_finite(tensor)
            for place in {*range(min(size, 35)), size // 2, size - 1}:
                for value in NOT_FINITE:
                    tensor[place] = value
                    assert not is_finite(tensor), (size, filling, place, value)
                    tensor[place] = filling
    assert is_finite(torch.empty(0, dtype=dtype).numpy()) and is_finite(torch.tensor(1.0, dtype=dtype).numpy())


@settings(max_examples=example_count(60))
@given(
    sizes=st.lists(st.integers(1, 40), min_size=1, max_size=4),
    scale=st.sampled_from([1e-30, 1e-3, 1.0, 1e6, 1e30]),
    n=st.one_of(st.integers(1, 5000), st.floats(0.01, 5000)),
    value=st.sampled_from(NOT_FINITE),
    data=st.data(),
)
def test_a_refused_update_leaves_the_sum_unchanged_bit_for_bit(
    sizes: list[int], scale: float, n: float, value: float, data: st.DataObject
):
    """Also of a sum that is off the grid, where subtracting the update again would not."""
    like = Weights({f"t{i}": torch.zeros(size) for i, size in enumerate(sizes)})
    first, second = (Weights({name: torch.randn(each.shape) * scale for name, each in like.items()}) for _ in range(2))
    total = SHARED.run("accumulate", "s", {"add": first, "like": like}, {"n": n})[0]["sum"]
    before = {name: each.clone() for name, each in total.items()}
    name = data.draw(st.sampled_from(sorted(like)))
    second[name][data.draw(st.integers(0, len(like[name]) - 1))] = value
    with pytest.raises(OpError, match=f"'{name}' holds NaN or infinity"):
        SHARED.run("accumulate", "s", {"sum": total, "add": second, "like": like}, {"n": n})
    assert all(torch.equal(total[name].view(torch.int64), each.view(torch.int64)) for name, each in before.items())


def test_rounding_to_the_grid_leaves_huge_and_non_finite_values_unchanged():
    odd = [1e30, -3e38, *NOT_FINITE]
    weights = gridded(Weights({"w": torch.tensor([2.0**-33 * 1.5, *odd])}))["w"]
    assert weights[0] == 2.0**-32
    assert torch.equal(weights[1:].view(torch.int32), torch.tensor(odd).view(torch.int32))
