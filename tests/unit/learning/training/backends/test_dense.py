"""The fast paths of the op `train` give the same results bit for bit."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from fog_learning.data.random_streams import stream
from fog_learning.training.backends import dense as dense_module
from fog_learning.training.backends.dense import DenseNetwork
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from


def backend_of(model: dict[str, Any], batch: int) -> TorchBackend:
    spec = {
        "name": "a",
        "method": {"name": "fedavg"},
        "model": model,
        "data": {"name": "digits"},
        "train": {"batch_size": batch},
    }
    return TorchBackend(job_from(spec, "test"), {"t": 0}, 20)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("batch", [1, 7, 64])
@pytest.mark.parametrize("hidden", [[1], [32], [33, 5, 1, 17]])
def test_gradients_are_those_of_autograd(hidden: list[int], batch: int, dtype: torch.dtype):
    backend = backend_of({"name": "mlp", "hidden": hidden}, batch)
    module, (x, y) = backend.models.build_module().to(dtype), backend.batches.batch_at(0, 0)
    dense = DenseNetwork.from_module(module)
    assert dense is not None
    loss, gradients = dense.gradients(x.to(dtype), y)
    expected = backend.loss.mean(module(x.to(dtype)), y)
    torch.testing.assert_close(
        [loss, *gradients], [expected, *torch.autograd.grad(expected, list(module.parameters()))], rtol=0, atol=0
    )


def test_a_model_with_other_layers_is_left_to_autograd():
    assert DenseNetwork.from_module(backend_of({"name": "cnn"}, 1).models.module()) is None


class Lacking:
    """A namespace without one of its names."""

    def __init__(self, whole: Any, name: str) -> None:
        self._whole, self._name = whole, name

    def __getattr__(self, name: str) -> Any:
        if name == self._name:
            raise AttributeError(name)
        return getattr(self._whole, name)


@pytest.mark.parametrize(
    "name", ["_log_softmax_backward_data", "nll_loss_forward", "nll_loss_backward", "threshold_backward"]
)
def test_without_a_private_kernel_autograd_trains_to_the_same_bits(name: str, monkeypatch: pytest.MonkeyPatch):
    def trained(dense: bool) -> Any:
        backend = backend_of({"name": "mlp"}, 7)
        weights = backend.run("train", "t", backend.run("init", "t", {}, {})[0], {"steps": 3})[0]["weights"]
        assert (backend.models.tensors(backend.models.module()).dense is not None) == dense
        return weights

    expected = trained(dense=True)
    if name.startswith("_"):
        monkeypatch.delattr(torch, name)
    else:
        monkeypatch.setattr(torch.ops, "aten", Lacking(torch.ops.aten, name))
    dense_module._kernels.cache_clear()
    torch.testing.assert_close(trained(dense=False), expected, rtol=0, atol=0)


@pytest.mark.parametrize("row_values", [64, 3000, 10**6])
@pytest.mark.parametrize("batch", [7, 1000])
def test_iter_batches_gives_the_same_batches_as_batch_at(row_values: int, batch: int):
    batches, steps = backend_of({"name": "mlp"}, batch).batches, range(3, 25)
    torch.testing.assert_close(
        list(batches.iter_batches(0, steps, row_values)), [batches.batch_at(0, step) for step in steps], rtol=0, atol=0
    )


def test_a_reused_generator_gives_the_same_values_as_a_new_one():
    used = stream("other")
    used.normal()
    assert stream("a", 1, reuse=used).normal() == stream("a", 1).normal()


def test_a_later_round_neither_walks_the_module_nor_builds_a_graph(monkeypatch: pytest.MonkeyPatch):
    backend = backend_of({"name": "mlp"}, 7)
    first, _ = backend.run("init", "t", {}, {})
    before = backend.run("train", "t", first, {"steps": 2})[1]
    for name in ("state_dict", "named_modules", "train", "__call__"):
        monkeypatch.delattr(torch.nn.Module, name)
    assert backend.run("train", "t", first, {"steps": 2})[1] == before
