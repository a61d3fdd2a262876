"""How many rows are on the device at once. Torch's `meta` device stands in for a GPU."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from msgspec.structs import replace
from torch import Tensor, nn

from fog_learning.job.sections import Data, Evaluation, Resources
from fog_learning.training.backends.device import Device
from fog_learning.training.backends.row_sources import ReceivedRows
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.batch_size import evaluation_batch_size
from support.backends import JOB, SHARED_SAMPLES_JOB, backend_for, initial_weights_of

META = torch.device("meta")


class Wide(nn.Module):
    """Its largest activation, 64 x 4096 values a row, comes from no submodule; its largest tensor does not grow with
    the rows.
    """

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.head = nn.Linear(64, classes)

    def forward(self, x: Tensor) -> Tensor:
        spread = torch.ones(1).expand(1 << 24)[:4096]
        return self.head((x.flatten(1)[:, :, None] * spread).mean(2))


def evaluated(backend: TorchBackend) -> tuple[list[int], dict[str, float]]:
    """(rows of each forward pass, the numbers)"""
    sizes: list[int] = []
    evaluation_batch_size(backend)
    backend.models.module().register_forward_pre_hook(lambda module, inputs: sizes.append(len(inputs[0])))
    return sizes, backend.run("evaluate", "server", {"weights": initial_weights_of(backend)}, {})[1]


@pytest.mark.parametrize(
    ("model", "memory_mb", "rows"),
    [
        ({"name": "mlp"}, None, 512),
        ({"name": "cnn", "input_shape": [3, 32, 32]}, None, 512),
        ({"name": "leaf_cnn", "input_shape": [1, 28, 28]}, None, 512),
        ({"name": "cnn", "input_shape": [3, 224, 224]}, None, 16),
        ({"name": "cnn", "input_shape": [3, 224, 224]}, 4000, 64),
        ({"name": "cnn", "input_shape": [3, 224, 224]}, 1, 1),
    ],
)
def test_the_batch_follows_the_models_activations_and_the_workers_memory(
    model: dict[str, Any], memory_mb: int | None, rows: int
):
    job = replace(JOB, model={**model, "classes": 10, "input_shape": model.get("input_shape", [64])}, data=Data("own"))
    assert evaluation_batch_size(backend_for(replace(job, resources=Resources(memory_mb)))) == rows


@pytest.mark.thorough
def test_the_evaluation_batch_of_a_custom_module_follows_its_measured_activations(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("support.backends.Wide", Wide, raising=False)
    backend = backend_for(replace(JOB, model={"import": "support.backends:Wide"}), allow_models=["support.backends"])
    assert evaluated(backend)[0] == [64] * 5 + [39]


def test_evaluation_batch_size_sets_the_batch_and_changes_only_rounding():
    (whole, metrics), (parts, same) = (
        evaluated(backend_for()),
        evaluated(backend_for(replace(JOB, evaluation=Evaluation(batch_size=100)))),
    )
    assert (whole, parts) == ([359], [100, 100, 100, 59])
    assert same == pytest.approx(metrics, rel=1e-6)


def test_rows_stay_in_host_memory_and_batches_move(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Device, "torch_device", META)
    backend = backend_for(replace(SHARED_SAMPLES_JOB, evaluation=Evaluation(where="federated")))
    sent = ReceivedRows({0: backend.run("samples", "t0", {}, {})[0]["samples"]}, META, torch.float32, 10)
    for rows in (backend.rows.train(0), backend.rows.held_out(0), backend.rows.test(), sent.train(0)):
        assert all(each.is_cpu for each in (rows.x, rows.y, rows.shift, rows.divide))
        assert [(each.device, len(each)) for each in rows.take(slice(0, 5))] == [(META, 5)] * 2
    batches = [
        backend.batches.batch_at(0, 0),
        backend.batches.batch_at(0, 0, sent),
        *backend.batches.iter_batches(0, range(40), 64),
    ]
    assert {(each.device, len(each)) for batch in batches for each in batch} == {(META, 32)}
