"""Rows of a slot: their division, their batches, their scaling."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

from fog_common.errors import OpError
from fog_common.wire.data.inputs import Inputs
from fog_learning.data import Dataset, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.job.sections import Data, Evaluation, FixedScale
from fog_learning.training.backends.row_sources import Examples, ReceivedRows
from fog_learning.training.backends.torch import TorchBackend
from support.backends import JOB, SHARED_SAMPLES_JOB, backend_for


def test_every_row_comes_once_per_pass_and_all_batches_are_of_one_size():
    backend = backend_for()
    rows = backend.rows.train(1)
    rows.y = torch.arange(len(rows))
    seen = torch.cat([backend.batches.batch_at(1, step)[1] for step in range(3 * len(rows) // 32 + 1)])
    assert len(seen) == 32 * (3 * len(rows) // 32 + 1)
    for epoch in range(3):
        one = seen[epoch * len(rows) : (epoch + 1) * len(rows)]
        assert sorted(one.tolist()) == list(range(len(rows)))
    assert not torch.equal(seen[: len(rows)], seen[len(rows) : 2 * len(rows)])


def test_batches_are_a_function_of_seed_slot_and_step():
    one, other = backend_for(), backend_for(msgspec.structs.replace(JOB, seed=4))
    late = one.batches.batch_at(0, 40)
    one.batches.batch_at(0, 2)
    assert all(torch.equal(a, b) for a, b in zip(late, backend_for().batches.batch_at(0, 40), strict=True))
    assert not torch.equal(late[0], other.batches.batch_at(0, 40)[0])


def test_a_slot_smaller_than_a_batch_gives_all_its_rows():
    job = msgspec.structs.replace(JOB, data=Data(train_limit=5))
    backend = backend_for(job, slots=2)
    assert [len(backend.batches.batch_at(slot, 0)[1]) for slot in (0, 1)] == [3, 2]


def test_a_new_slot_count_repartitions_the_rows():
    backend = backend_for(slots=2)
    before = len(backend.rows.train(0))
    backend.assign({"t0": 0}, 4)
    assert len(backend.rows.train(0)) == len(backend_for().rows.train(0)) != before


@pytest.mark.parametrize("dtype", [torch.uint8, torch.float32, torch.float64])
def test_taking_rows_does_not_modify_the_stored_data(dtype: torch.dtype):
    """A slice in the job's dtype is a view, so scaling it in place would rescale the data at every evaluation."""
    stored = torch.arange(8).reshape(4, 2).to(dtype)
    rows = Examples(
        stored.clone(),
        torch.zeros(4, dtype=torch.int64),
        torch.tensor([1.0, 2.0]),
        torch.tensor([2.0, 4.0]),
        torch.float32,
    )
    first, _ = rows.take(slice(0, 4))
    assert torch.equal(rows.take(slice(0, 4))[0], first) and torch.equal(rows.take(torch.arange(4))[0], first)
    assert torch.equal(rows.x, stored)


def test_received_rows_give_the_same_batches_as_on_their_source_node():
    there, here = backend_for(SHARED_SAMPLES_JOB), backend_for(SHARED_SAMPLES_JOB, slots=0)
    sent = {slot: there.run("samples", f"t{slot}", {}, {"slot": slot})[0]["samples"] for slot in (0, 2)}
    source = ReceivedRows(sent, here.device, here.dtype, 10)
    for slot in sent:
        for ours, theirs in zip(here.batches.batch_at(slot, 5, source), there.batches.batch_at(slot, 5), strict=True):
            assert torch.equal(ours, theirs)


def test_sent_rows_with_a_label_that_the_model_lacks_are_refused_by_the_slots_name():
    value = {"x": torch.zeros(2, 4), "y": torch.tensor([0, 3]), "shift": torch.zeros(()), "divide": torch.ones(())}
    with pytest.raises(OpError, match="slot 1 sent label 3, the model has 3 outputs"):
        ReceivedRows({1: value}, torch.device("cpu"), torch.float32, 3)


def test_the_shape_is_known_after_the_rest_of_the_data_set_is_let_go():
    reads = []

    def read(name: str, paths: Mapping[str, str], env: Mapping[str, str], columns: LoadOptions) -> Dataset:
        reads.append(name)
        return load_dataset(name, paths, env, columns)

    backend = backend_for(slots=2, read=read)
    backend.rows.main.retain_rows({0, 1}, test=True)
    assert backend.rows.shape() == ((1, 8, 8), 10)
    assert len(backend.rows.test()) and len(backend.rows.train(1)) and reads == ["digits"]


# -- the scale of the inputs -----------------------------------------------------------------


def owning(x: np.ndarray, y: np.ndarray | None = None, **data: Any) -> TorchBackend:
    """A node with these rows of its own, after its preflight."""
    labels = np.arange(len(x)) % 2 if y is None else y
    dataset = Dataset("mine", x, labels, x[:2], labels[:2], 2)
    job = msgspec.structs.replace(
        JOB,
        data=Data("mine", local=True, **data),
        model={"name": "mlp", "classes": 2, "input_shape": list(x.shape[1:])},
        evaluation=Evaluation("none"),
    )
    backend = TorchBackend(job, {"t0": 0}, 1, read=lambda *places: dataset, env={})
    assert backend.preflight() == []
    return backend


def test_rows_use_the_local_scale_until_the_job_assigns_one():
    x = np.arange(60.0).reshape(30, 2)
    backend = owning(x)
    before = backend.rows.train(0).take(slice(None))[0]
    assert torch.allclose(before.mean(0), torch.zeros(2), atol=0.2), "by the rows here, as long as no others are known"
    backend.assign({"t0": 0}, 1, Inputs((2,), (10.0, 0.0), (2.0, 4.0)))
    after = backend.rows.train(0).take(slice(None))[0]
    assert torch.equal(after, torch.from_numpy((x - [10, 0]) / [2, 4]).float())


@pytest.mark.parametrize("dtype", [np.float64, np.int64])
def test_scaling_keeps_small_differences_beside_a_large_offset(dtype: type):
    """In float32 both columns would be constant: timestamps in milliseconds, and 1e8 + 0 or 1."""
    rows = np.arange(40)
    x = np.column_stack([1_700_000_000_000 + rows, 100_000_000 + rows % 2]).astype(dtype)
    scaled = owning(x).rows.train(0).take(slice(None))[0]
    assert scaled.dtype == torch.float32
    assert torch.allclose(scaled[:, 0], torch.from_numpy((rows - 19.5) / rows.std()).float(), atol=0.15)
    assert scaled[:, 1].tolist() == [-1.0, 1.0] * 20


def test_with_per_node_scaling_a_node_keeps_its_local_scale():
    backend = owning(np.arange(60.0).reshape(30, 2), scale="per_node")
    before = backend.rows.train(0).take(slice(None))[0]
    backend.assign({"t0": 0}, 1, Inputs((2,)))
    assert torch.equal(backend.rows.train(0).take(slice(None))[0], before)
    assert backend.examples is not None and backend.examples.moments is not None and backend.examples.moments.rows == 30


def test_values_that_must_not_be_scaled_stay_as_they_are():
    tokens = np.arange(60).reshape(30, 2)
    backend = owning(tokens, scale="none")
    assert backend.rows.train(0).take(slice(None))[0].tolist() == tokens.tolist()
    assert backend.examples is not None and backend.examples.moments is None


def test_a_node_with_few_rows_reports_no_moments():
    assert (few := owning(np.arange(38.0).reshape(19, 2)).examples) is not None and few.moments is None
    assert (enough := owning(np.arange(40.0).reshape(20, 2)).examples) is not None and enough.moments is not None


def test_a_fixed_scale_must_fit_the_number_of_channels():
    job = msgspec.structs.replace(JOB, data=Data(scale=FixedScale([1.0, 2.0], [1.0])))
    assert (
        "data.scale: shift and divide need one number, or one for each of the 1 channels"
        in backend_for(job).preflight()[0]
    )
