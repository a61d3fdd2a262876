"""Input scaling: moments in float64, merged over the nodes, equal those of the pooled rows."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pytest

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import ExampleSummary, Moments
from fog_learning.data.moments import compute_moments
from fog_learning.data.scaling import derive_model_inputs, merge_moments, scale_from_moments, target_scale
from fog_learning.job.sections import Data, FixedScale

CLASSES = np.zeros(90, dtype=np.int64)
INPUTS = {
    "features": np.random.RandomState(1).normal([3, 1e6, -2], [1, 0.5, 1e3], (90, 3)),
    "pictures": np.random.RandomState(2).randint(0, 256, (90, 3, 4, 5)).astype(np.uint8),
    "windows": np.random.RandomState(3).normal(5, 3, (90, 2, 7)).astype(np.float32),
}


@pytest.mark.parametrize("name", INPUTS)
@pytest.mark.parametrize("chunk", [1, 100, 1 << 20])
def test_the_merged_moments_of_parts_are_those_of_all_rows(name: str, chunk: int, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("fog_learning.data.lazy.BLOCK_VALUES", chunk)
    x = INPUTS[name]
    parts = (slice(0, 7), slice(7, 30), slice(30, 90))
    one, two, three = (compute_moments(x[rows], CLASSES[rows], exact=True) for rows in parts)
    merged = merge_moments(merge_moments(three, one), two)
    scale, axes = scale_from_moments(merged), (0, *range(2, x.ndim))
    assert merged.rows == 90
    assert np.allclose(scale.shift, x.astype(np.float64).mean(axis=axes), rtol=1e-13)
    assert np.allclose(scale.divide, x.astype(np.float64).std(axis=axes), rtol=1e-9)


def test_a_large_offset_costs_no_precision_and_a_constant_column_is_exact():
    rows = np.arange(1000)
    x = np.column_stack([1e8 + rows % 2, 1.7e12 + rows, np.full(1000, 0.1)])
    scale = scale_from_moments(merge_moments(compute_moments(x[:10], CLASSES[:10]), compute_moments(x[10:], rows[10:])))
    assert scale.shift == (1e8 + 0.5, pytest.approx(1.7e12 + 499.5, abs=1), 0.1)
    assert scale.divide == (0.5, pytest.approx(rows.std(), rel=0.01), 1.0)


@pytest.mark.parametrize(
    ("rows", "shift_error", "divide_error"), [(20, 0.6, 0.42), (1000, 0.03, 0.025), (10**5, 1e-3, 1e-3)]
)
def test_rounding_costs_a_scale_about_its_sampling_error(rows: int, shift_error: float, divide_error: float):
    x = np.random.default_rng(rows).normal(50, np.geomspace(0.01, 100, 30), (rows, 30))
    scale = scale_from_moments(compute_moments(x, np.zeros(rows, int)))
    assert (abs(scale.shift - x.mean(0)) < shift_error * x.std(0)).all()
    assert scale.divide == pytest.approx(x.std(0), rel=divide_error)


def test_targets_of_a_regression_are_scaled_over_all_nodes():
    y = np.random.RandomState(4).normal(1e5, 30, 50)
    parts = [compute_moments(None, y[:20], exact=True), compute_moments(None, y[20:], exact=True)]
    scale = target_scale(merge_moments(*parts))
    assert (scale.shift, scale.divide) == ((pytest.approx(y.mean()),), (pytest.approx(y.std()),))
    given = derive_model_inputs(Data(scale="none"), [ExampleSummary((3,), moments=part) for part in parts])
    assert (given.shift, given.target_shift, given.target_divide) == ((0.0,), scale.shift, scale.divide)
    assert derive_model_inputs(Data(scale="none"), [ExampleSummary((3,))]).target_shift == ()


def test_a_node_that_reports_no_moments_uses_the_scale_of_the_others():
    reporting, silent = (
        ExampleSummary((2,), moments=compute_moments(np.array([[0.0, 4.0], [2.0, 8.0]]), CLASSES[:2])),
        ExampleSummary((2,)),
    )
    inputs = derive_model_inputs(Data(), [silent, reporting])
    assert (inputs.shift, inputs.divide) == ((1.0, 6.0), (1.0, 2.0))


def test_a_job_is_refused_with_a_remedy_if_no_node_may_report_moments():
    with pytest.raises(
        ConfigError,
        match=r"no node has the 20 training examples \(data\.min_rows\).*lower data\.min_rows, or set scale: none",
    ):
        derive_model_inputs(Data(local=True), [ExampleSummary((2,)), ExampleSummary((2,))])


def test_nodes_with_different_target_counts_are_refused():
    one, two = (compute_moments(None, np.ones((5, targets))) for targets in (1, 2))
    with pytest.raises(ConfigError, match="0 columns with 1 targets and 0 columns with 2 targets"):
        derive_model_inputs(Data(scale="none"), [ExampleSummary((3,), moments=one), ExampleSummary((3,), moments=two)])


@pytest.mark.parametrize("wrong", [{"rows": 0}, {"m2": [1.0, 2.0]}, {"m2": [-1.0]}, {"mean": [1e999]}, {"values": -3}])
def test_impossible_moments_are_refused_when_decoded(wrong: dict[str, Any]):
    """The coordinator divides by them and takes their roots."""
    valid = {"rows": 3, "values": 3, "mean": [1.0], "m2": [0.5]}
    assert msgspec.convert(valid, Moments).m2 == (0.5,)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({**valid, **wrong}, Moments)


def test_a_fixed_scale_is_used_unchanged():
    inputs = derive_model_inputs(Data(scale=FixedScale([1.0], [2.0])), [ExampleSummary((2,))])
    assert (inputs.shift, inputs.divide) == ((1.0,), (2.0,))
