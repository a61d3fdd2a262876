"""What a node puts into the sums that it sends, and what it warns of."""

import tracemalloc

import numpy as np
import pytest

from fog_common.errors import OpError
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import Arrays
from fog_learning.data import Dataset
from fog_learning.strategies.custom import extras_of, model_of
from fog_learning.training.backends.sums import SumsBackend
from fog_learning.validation.job_reader import job_from

MASKED = {"privacy": {"secure_aggregation": True}}


def node(folder, x, y, **sections):
    folder.mkdir(exist_ok=True)
    np.savez(folder / "rows.npz", x=x, y=y)
    job = {
        "name": "j",
        "method": {"name": "fedavg"},
        "model": {"name": "ridge", "input_shape": list(x.shape[1:]), "classes": 1 if "loss" in sections else 3},
        "data": {"name": "rows", "local": True},
        "evaluation": {"where": "none"},
    }
    backend = SumsBackend(job_from(job | sections), {"trainer": 0}, 3, {"rows": str(folder)})
    assert backend.preflight() == []
    backend.assign({"trainer": 0}, 3, Inputs(x.shape[1:], (0.0,), (1.0,)))
    return backend


def sent_sums(backend):
    outputs, metrics = backend.run("train", "trainer", {"weights": backend.initial_arrays()}, {"round": 1})
    return {name: mean * metrics["examples"] for name, mean in extras_of(outputs["weights"]).items()}


def are_equal(first, second):
    return all(np.allclose(first[name], second[name], rtol=1e-9, atol=1e-9) for name in first)


def rows(counts, width=4):
    return np.random.default_rng(0).normal(size=(sum(counts), width)), np.repeat(np.arange(len(counts)), counts)


def test_a_class_of_four_examples_leaves_no_trace_in_unmasked_sums(tmp_path):
    x, y = rows([20, 5, 4])
    backend = node(tmp_path / "all", x, y)
    assert are_equal(sent_sums(backend), sent_sums(node(tmp_path / "without", x[:25], y[:25])))
    assert not are_equal(sent_sums(backend), sent_sums(node(tmp_path / "first", x[:20], y[:20])))
    (warning,) = backend.warnings
    assert warning.startswith("this node's examples of 2 are left out, because it has fewer than 5")


def test_masked_sums_hold_every_example(tmp_path):
    x, y = rows([20, 5, 1], width=40)
    backend = node(tmp_path / "all", x, y, **MASKED)
    assert not are_equal(sent_sums(backend), sent_sums(node(tmp_path / "without", x[:25], y[:25], **MASKED)))
    assert backend.warnings == {}


def test_a_regression_on_four_examples_sends_empty_sums(tmp_path):
    x, _ = rows([4])
    backend = node(tmp_path, x, x[:, 0] + 0.5, loss="mse")
    assert not any(total.any() for total in sent_sums(backend).values())
    assert next(iter(backend.warnings)).startswith("this node's examples are left out")


@pytest.mark.parametrize(("captured_count", "share"), [(4, 0.0), (10, 0.75)])
def test_captured_examples_have_their_share_of_the_sums_if_they_are_enough_by_themselves(
    tmp_path, captured_count, share
):
    x, y = rows([50, 50])
    backend = node(tmp_path, x, y, retrain={"model": "m:1", "old_rows": 0.25})
    captured_x, captured_y = np.ones((captured_count, 4)), np.ones(captured_count, np.int64)
    backend.rows.captured = Dataset("rows", captured_x, captured_y, captured_x[:0], captured_y[:0], 3)
    backend.rows.refresh()
    weights = np.concatenate([np.full(len(part), weight) for part, weight in backend._parts(0)])
    assert weights[100:].sum() / weights.sum() == pytest.approx(share)
    assert weights.mean() == pytest.approx(1.0)


def test_the_result_holds_the_weights_and_no_sums(tmp_path):
    backend = node(tmp_path, *rows([10, 10, 10]))
    result = Arrays.decode(backend.complete(backend.encode(backend.initial_arrays())))
    assert sorted(result) == ["head.linear.bias", "head.linear.weight"]


def test_weights_of_another_shape_are_refused(tmp_path):
    backend = node(tmp_path, *rows([10, 10, 10]))
    weights = Arrays(model_of(backend.initial_arrays()) | {"head.linear.bias": np.zeros(4)})
    with pytest.raises(OpError, match=r"head\.linear\.bias"):
        backend.run("train", "trainer", {"weights": weights}, {"round": 1})


def test_summing_takes_no_more_memory_for_more_examples(tmp_path, monkeypatch):
    monkeypatch.setattr("fog_learning.training.backends.sums.KEPT_VALUES", 0)
    peaks = []
    for count in (3000, 9000):
        x = np.random.default_rng(0).normal(size=(count, 8, 128)).astype(np.float32)
        backend = node(tmp_path / str(count), x, np.arange(count) % 3)
        tracemalloc.start()
        sent_sums(backend)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < 1.3 * peaks[0]


def test_sums_that_a_mask_would_cut_are_not_sent(tmp_path):
    x, y = rows([5, 5])
    with pytest.raises(OpError, match=r"do not fit under a mask; lower data\.min_rows"):
        sent_sums(node(tmp_path, x + 30_000, y, **MASKED))
    assert sent_sums(node(tmp_path, x + 3000, y, **MASKED))["xx"].all()
    assert sent_sums(node(tmp_path, x + 30_000, y))["xx"].all()
